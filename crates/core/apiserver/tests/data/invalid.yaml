# Valid objects, and merge patches at JSON pointers that make them invalid. kube-apiserver 1.34 gave the fields and reasons.
- path: /api/v1/namespaces/default/pods
  valid: {metadata: {name: a}, spec: {containers: [{name: c, image: i}], volumes: [{name: v, emptyDir: {}}]}}
  patches:
    "/spec/containers/0":
    - - {restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [1]}}]}
      - spec.containers[0].restartPolicy Required
    - - {ports: [{containerPort: 1, hostPort: 80}, {containerPort: 2, hostPort: 80}]}
      - spec.containers[0].ports[1].hostPort Duplicate
    - - {env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.name}, secretKeyRef: {name: s, key: k}}}]}
      - spec.containers[0].env[0].valueFrom Invalid
    - - {env: [{name: A, valueFrom: {fieldRef: {fieldPath: metadata.labels}}}]}
      - spec.containers[0].env[0].valueFrom.fieldRef.fieldPath NotSupported
    - - {env: [{name: A, valueFrom: {fieldRef: {}}}]}
      - spec.containers[0].env[0].valueFrom.fieldRef.fieldPath Required
    - - {env: [{name: A, valueFrom: {resourceFieldRef: {}}}]}
      - spec.containers[0].env[0].valueFrom.resourceFieldRef.resource Required
    - - {envFrom: [{secretRef: {name: s}, configMapRef: {name: c}}]}
      - spec.containers[0].envFrom Invalid
    - - {volumeMounts: [{name: v, mountPath: /v, subPath: a, subPathExpr: b}]}
      - spec.containers[0].volumeMounts[0].subPathExpr Invalid
    - - {volumeMounts: [{name: v, mountPath: /v, mountPropagation: Bidirectional}]}
      - spec.containers[0].volumeMounts.mountPropagation Forbidden
    - - {volumeMounts: [{name: v, mountPath: /v, mountPropagation: Up}]}
      - spec.containers[0].volumeMounts.mountPropagation NotSupported
    - - {securityContext: {allowPrivilegeEscalation: false, capabilities: {add: [CAP_SYS_ADMIN]}}}
      - spec.containers[0].securityContext Invalid
    - - {securityContext: {appArmorProfile: {type: Localhost}}}
      - spec.containers[0].securityContext.appArmorProfile.localhostProfile Required
    - - {securityContext: {appArmorProfile: {type: Localhost, localhostProfile: " a"}}}
      - spec.containers[0].securityContext.appArmorProfile.localhostProfile Invalid
    - - {securityContext: {appArmorProfile: {type: Unconfined, localhostProfile: a}}}
      - spec.containers[0].securityContext.appArmorProfile.localhostProfile Invalid
    - - {securityContext: {appArmorProfile: {type: Other}}}
      - spec.containers[0].securityContext.appArmorProfile.type NotSupported
    - - {securityContext: {appArmorProfile: {}}}
      - spec.containers[0].securityContext.appArmorProfile.type Required
    - - {securityContext: {seccompProfile: {type: Other}}}
      - spec.containers[0].securityContext.seccompProfile.type NotSupported
    - - {resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}, {resourceName: cpu, restartPolicy: NotRequired}]}
      - spec.containers[0].resizePolicy[1] Duplicate
    - - {resources: {limits: {requests.example.com/a: 1}}}
      - spec.containers[0].resources.limits[requests.example.com/a] Invalid
      - spec.containers[0].resources.requests[requests.example.com/a] Invalid
    "/spec":
    - - {dnsConfig: {nameservers: [10.0.0.1, 10.0.0.2, 10.0.0.3, 10.0.0.4]}}
      - spec.dnsConfig.nameservers Invalid
    - - {tolerations: [{key: a, operator: Equal, value: "a b"}]}
      - spec.tolerations[0].operator Invalid
    - - {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchFields: [{key: a, operator: Exists}]}]}}}}
      - spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchFields[0].key Invalid
      - spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchFields[0].operator Invalid
    - - {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In}]}]}}}}
      - spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchFields[0].values Required
    - - {affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: a, namespaces: [A]}]}}}
      - spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].namespace Invalid
    - - {topologySpreadConstraints: [{maxSkew: 1, topologyKey: a, whenUnsatisfiable: DoNotSchedule}, {maxSkew: 2, topologyKey: a, whenUnsatisfiable: DoNotSchedule}]}
      - spec.topologySpreadConstraints[0].{topologyKey, whenUnsatisfiable} Duplicate
    - - {volumes: [{name: v, ephemeral: {}}]}
      - spec.volumes[0].ephemeral.volumeClaimTemplate Required
    - - {volumes: [{name: v, hostPath: {}}]}
      - spec.volumes[0].hostPath.path Required
    - - {volumes: [{name: v, projected: {sources: [{secret: {name: s, items: [{key: a, path: p}, {key: b, path: p}]}}]}}]}
      - spec.volumes[0].projected Invalid
    - - {volumes: [{name: v, downwardAPI: {items: [{path: p, resourceFieldRef: {resource: limits.cpu}}]}}]}
      - spec.volumes[0].downwardAPI.resourceFieldRef.containerName Required
    - - {volumes: [{name: v, downwardAPI: {items: [{path: p, resourceFieldRef: {containerName: c, resource: other}}]}}]}
      - spec.volumes[0].downwardAPI.resourceFieldRef.resource NotSupported
    - - {volumes: [{name: v, downwardAPI: {items: [{path: p, fieldRef: {fieldPath: metadata.name}, resourceFieldRef: {}}]}}]}
      - spec.volumes[0].downwardAPI Invalid
- path: /api/v1/namespaces/default/services
  valid: {metadata: {name: a}, spec: {ports: [{port: 80}]}}
  patches:
    "":
    - - {spec: {clusterIP: None, clusterIPs: [None, 10.43.0.9]}}
      - spec.clusterIPs Invalid
    - - {spec: {ipFamilies: [IPv4, IPv4]}}
      - spec.ipFamilies[1] Duplicate
    - - {spec: {healthCheckNodePort: 30100}}
      - spec.healthCheckNodePort Invalid
    - - {metadata: {annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: nowhere}}}
      - metadata.annotations[service.beta.kubernetes.io/load-balancer-source-ranges] Forbidden
      - metadata.annotations[service.beta.kubernetes.io/load-balancer-source-ranges] Invalid
    - - {metadata: {ownerReferences: [{apiVersion: v1, kind: Event, name: e, uid: u}]}}
      - metadata.ownerReferences Invalid
- path: /apis/batch/v1/namespaces/default/jobs
  valid: {metadata: {name: a}, spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}
  patches:
    "/spec":
    - - {completionMode: Indexed, parallelism: 2}
      - spec.completions Required
    - - {completionMode: Indexed, completions: 200000, backoffLimitPerIndex: 1}
      - spec.maxFailedIndexes Required
    - - {completionMode: Indexed, completions: 2, successPolicy: {rules: [{}]}}
      - spec.successPolicy.rules[0] Required
    - - {podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [1]}}]}}
      - spec.podFailurePolicy.rules[0].action Invalid
    - - {template: {spec: {ephemeralContainers: [{name: e, image: i}]}}}
      - spec.template.spec.ephemeralContainers Forbidden
- path: /apis/networking.k8s.io/v1/namespaces/default/ingresses
  valid: {metadata: {name: a}, spec: {defaultBackend: {service: {name: s, port: {number: 80}}}}}
  patches:
    "":
    - - {metadata: {annotations: {kubernetes.io/ingress.class: a}}, spec: {ingressClassName: b}}
      - annotations.kubernetes.io/ingress.class Invalid
    - - {spec: {rules: [{http: {paths: []}}]}}
      - spec.rules[0].http.paths Required
    - - {spec: {rules: [{http: {paths: [{path: /a/.., pathType: Prefix, backend: {service: {name: s, port: {number: 80}}}}]}}]}}
      - spec.rules[0].http.paths[0].path Invalid
    - - {spec: {rules: [{http: {paths: [{path: a, pathType: ImplementationSpecific, backend: {service: {name: s, port: {number: 80}}}}]}}]}}
      - spec.rules[0].http.paths[0].path Invalid
- path: /api/v1/namespaces/default/persistentvolumeclaims
  valid: {metadata: {name: a}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  patches:
    "/spec":
    - - {dataSource: {kind: PersistentVolumeClaim, name: a}, dataSourceRef: {kind: PersistentVolumeClaim, name: b}}
      - spec Invalid
- path: /apis/apiextensions.k8s.io/v1/customresourcedefinitions
  valid: {metadata: {name: things.example.com}, spec: {group: example.com, scope: Cluster, names: {plural: things, kind: Thing},
    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {f: {type: string}}}}}]}}
  patches:
    "/spec":
    - - {names: {listKind: Thing}}
      - spec.names.listKind Invalid
    - - {conversion: {strategy: None, webhook: {conversionReviewVersions: [v1], clientConfig: {url: "https://a.example"}}}}
      - spec.conversion.conversionReviewVersions Forbidden
      - spec.conversion.webhookClientConfig Forbidden
    - - {conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v9, v9], clientConfig: {url: "https://a.example"}}}}
      - spec.conversion.conversionReviewVersions Invalid
      - spec.conversion.conversionReviewVersions[1] Invalid
    "/spec/versions/0":
    - - {deprecationWarning: old}
      - spec.versions[0].deprecationWarning Invalid
    - - {deprecated: true, deprecationWarning: ""}
      - spec.versions[0].deprecationWarning Invalid
    - - {deprecated: true, deprecationWarning: "a\tb"}
      - spec.versions[0].deprecationWarning Invalid
    - - {subresources: {scale: {}}}
      - spec.subresources.scale.specReplicasPath Required
      - spec.subresources.scale.statusReplicasPath Required
    - - {selectableFields: [{jsonPath: .metadata.name}]}
      - spec.selectableFields[0].jsonPath Invalid
    "/spec/versions/0/schema/openAPIV3Schema":
    - - {nullable: true}
      - spec.validation.openAPIV3Schema.nullable Forbidden
    - - {properties: null, additionalProperties: {type: string}}
      - spec.validation.openAPIV3Schema.additionalProperties Forbidden
    - - {properties: {kind: {type: integer}}}
      - spec.validation.openAPIV3Schema.properties[kind].type Invalid
    - - {properties: {kind: {type: string, default: Thing}}}
      - spec.validation.openAPIV3Schema.properties[kind].default Forbidden
    - - {properties: {metadata: {type: object, properties: {labels: {type: object}}}}}
      - spec.validation.openAPIV3Schema.properties[metadata] Forbidden
    - - {anyOf: [{properties: {other: {minLength: 1}}}]}
      - spec.validation.openAPIV3Schema.properties[other] Required
    - - {anyOf: [{properties: {metadata: {}}}]}
      - spec.validation.openAPIV3Schema.anyOf[0].properties[metadata] Forbidden
      - spec.validation.openAPIV3Schema.properties[metadata] Required
    "/spec/versions/0/schema/openAPIV3Schema/properties/f":
    - - {type: array}
      - spec.validation.openAPIV3Schema.properties[f].items Required
    - - {type: array, items: {}}
      - spec.validation.openAPIV3Schema.properties[f].items.type Required
    - - {patternProperties: {a: {type: string}}}
      - spec.validation.openAPIV3Schema.properties[f].patternProperties Forbidden
    - - {x-kubernetes-embedded-resource: true}
      - spec.validation.openAPIV3Schema.properties[f].properties Required
      - spec.validation.openAPIV3Schema.properties[f].type Invalid
    - - {type: object, x-kubernetes-embedded-resource: true, additionalProperties: {type: string}}
      - spec.validation.openAPIV3Schema.properties[f].additionalProperties Forbidden
      - spec.validation.openAPIV3Schema.properties[f].properties Required
    - - {type: null, x-kubernetes-int-or-string: true, x-kubernetes-preserve-unknown-fields: true}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-preserve-unknown-fields Invalid
    - - {x-kubernetes-map-type: atomic}
      - spec.validation.openAPIV3Schema.properties[f].type Invalid
    - - {x-kubernetes-list-type: set}
      - spec.validation.openAPIV3Schema.properties[f].type Invalid
    - - {type: array, items: {type: object}, x-kubernetes-list-map-keys: [a]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-list-type Required
    - - {type: array, items: {type: string, nullable: true}, x-kubernetes-list-type: set}
      - spec.validation.openAPIV3Schema.properties[f].items.nullable Forbidden
    - - {type: array, items: {type: object, properties: {a: {type: object, nullable: true}}}, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [a, a]}
      - spec.validation.openAPIV3Schema.properties[f].items.properties[a].default Required
      - spec.validation.openAPIV3Schema.properties[f].items.properties[a].nullable Forbidden
      - spec.validation.openAPIV3Schema.properties[f].items.properties[a].type Invalid
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-list-map-keys Invalid
    - - {x-kubernetes-validations: [{rule: ""}]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-validations[0].rule Required
    - - {x-kubernetes-validations: [{rule: "true", message: " "}]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-validations[0].message Invalid
    - - {x-kubernetes-validations: [{rule: "true", message: "a\nb"}]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-validations[0].message Invalid
    - - {x-kubernetes-validations: [{rule: "true &&\ntrue"}]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-validations[0].message Required
    - - {x-kubernetes-validations: [{rule: "true", messageExpression: " "}]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-validations[0].messageExpression Required
    - - {x-kubernetes-validations: [{rule: "true", fieldPath: .absent}]}
      - spec.validation.openAPIV3Schema.properties[f].x-kubernetes-validations[0].fieldPath Invalid
