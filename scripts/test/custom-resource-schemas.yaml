# JSON Schemas for the `spec` of each custom resource that the Helm chart creates.
# scripts/test/helm-chart rejects any resource or field that is not listed here.
cert-manager.io/v1/Certificate:
  additionalProperties: false
  required: [secretName, privateKey, issuerRef]
  properties:
    secretName: &text { type: string, minLength: 1 }
    duration: { type: string, pattern: "^[0-9]+h$" }
    uris: &texts { type: array, minItems: 1, uniqueItems: true, items: *text }
    dnsNames: *texts
    usages: { type: array, items: { enum: [digital signature, server auth, client auth] } }
    privateKey:
      additionalProperties: false
      properties: { algorithm: { enum: [ECDSA] }, rotationPolicy: { enum: [Always, Never] } }
    issuerRef:
      additionalProperties: false
      required: [kind, name]
      properties: { kind: { enum: [Issuer, ClusterIssuer] }, name: *text }

gateway.networking.k8s.io/v1/TLSRoute:
  additionalProperties: false
  required: [parentRefs, hostnames, rules]
  properties:
    parentRefs: { type: array, minItems: 1, items: { type: object, required: [name] } }
    hostnames: *texts
    rules:
      type: array
      minItems: 1
      maxItems: 1
      items:
        additionalProperties: false
        required: [backendRefs]
        properties:
          backendRefs:
            type: array
            minItems: 1
            items:
              additionalProperties: false
              required: [name, port]
              properties: { name: *text, port: { type: integer } }

monitoring.coreos.com/v1/ServiceMonitor:
  additionalProperties: false
  required: [selector, endpoints]
  properties:
    jobLabel: *text
    selector:
      additionalProperties: false
      properties: { matchLabels: &stringMap { type: object, additionalProperties: { type: string } } }
    endpoints:
      type: array
      minItems: 1
      items:
        additionalProperties: false
        properties:
          port: *text
          scheme: { enum: [http, https] }
          tlsConfig:
            additionalProperties: false
            properties:
              insecureSkipVerify: { type: boolean }
              serverName: *text
              ca: { additionalProperties: false, properties: { secret: { required: [name, key] } } }
          relabelings:
            type: array
            items:
              additionalProperties: false
              required: [targetLabel]
              properties: { targetLabel: *text, replacement: *text, sourceLabels: { type: array, items: *text } }

monitoring.coreos.com/v1/PrometheusRule:
  additionalProperties: false
  required: [groups]
  properties:
    groups:
      type: array
      minItems: 1
      items:
        additionalProperties: false
        required: [name, rules]
        properties:
          name: *text
          interval: *text
          rules:
            type: array
            items:
              additionalProperties: false
              required: [expr]
              properties: { record: *text, alert: *text, expr: *text, for: *text, labels: *stringMap, annotations: *stringMap }
