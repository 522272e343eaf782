apiVersion: v2
name: haltgate
description: A cluster that allows, denies or requires approval for AI agent tool calls
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
