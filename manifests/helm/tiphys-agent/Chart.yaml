apiVersion: v2
name: tiphys-agent
description: A cluster's side of Tiphys, with the parts of Argo CD that the cluster needs
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">= 1.27.0-0"
