apiVersion: v2
name: tiphys-principal
description: The control plane's side of Tiphys, next to Argo CD
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">= 1.27.0-0"
