apiVersion: v2
name: tiphys-agent
description: A cluster's side of Tiphys, next to Argo CD's application controller
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">= 1.27.0-0"
