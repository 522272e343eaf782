apiVersion: v2
name: haltgate
description: A cluster that allows, denies or requires approval for AI agent tool calls
type: application
version: 1.0.0-rc.1
appVersion: 1.0.0-rc.1
kubeVersion: ">=1.29.0-0"
