# A cluster of three with JetStream, for the official chart (https://github.com/nats-io/k8s). Make routes.pem, routes.key
# and routes-ca.pem as docs/production.md does, with `subjectAltName=DNS:*.nats-headless.NAMESPACE.svc.cluster.local`.
#
#   kubectl create secret generic nats-admin --from-literal=password=...
#   kubectl create secret generic nats-routes \
#     --from-file=tls.crt=routes.pem --from-file=tls.key=routes.key --from-file=ca.crt=routes-ca.pem
#   helm upgrade --install nats nats/nats --values values.yaml --set container.image.registry=YOUR.REGISTRY
#
# To replace the Go servers of a release that exists, keep your own values, and take only `container.image` and the pod's
# `securityContext` from here. The StatefulSet then replaces one pod after the other, and waits for `/healthz` of each.
container:
  image:
    repository: nats-server
    tag: latest
  env:
    ADMIN_PASSWORD:
      valueFrom:
        secretKeyRef: { name: nats-admin, key: password }
  # See docs/sizing.md. The server starts threads for as many processors as the limit allows.
  resources:
    requests: { cpu: "2", memory: 2Gi }
    limits: { cpu: "2", memory: 2Gi }
  merge:
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: { drop: [ALL] }

# With these contexts, every pod meets the Pod Security Standard "restricted".
reloader:
  merge:
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: { drop: [ALL] }

natsBox:
  container:
    # The image's own directories belong to root.
    env: { HOME: /tmp, XDG_CONFIG_HOME: /tmp/.config, XDG_DATA_HOME: /tmp/nsc, NKEYS_PATH: /tmp/nsc/nkeys }
    merge:
      workingDir: /tmp
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
        seccompProfile: { type: RuntimeDefault }

config:
  # For `nats server ...`, such as `peer-remove`. Other clients need no login.
  merge:
    accounts:
      $SYS:
        users:
          - user: admin
            password: << $ADMIN_PASSWORD >>
  cluster:
    enabled: true
    replicas: 3
    routeURLs: { useFQDN: true }
    # A route reaches every account, so only holders of this authority's certificates may open one.
    tls:
      enabled: true
      secretName: nats-routes
      merge: { ca_file: /etc/nats-certs/cluster/ca.crt }
  # The console (docs/console.md). Run `kubectl port-forward nats-0 8280:8080`, and open http://localhost:8280. Behind an ingress,
  # name its address as the origin instead, and add logins first: whoever reaches the ingress is a client of the cluster.
  # websocket:
  #   enabled: true
  #   port: 8080
  #   merge: { console: true, allowed_origins: ["http://localhost:8280"] }
  jetstream:
    enabled: true
    fileStore:
      # The chart's default is the whole volume, which leaves nothing for indexes, RAFT logs and the journal.
      maxSize: 7Gi
      pvc:
        size: 10Gi

podTemplate:
  merge:
    metadata:
      # The server has metrics of its own, and needs no exporter.
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8222"
        prometheus.io/path: /metrics
    spec:
      # For the whole pod, because the reloader can signal only a process of its own user. `fsGroup` makes a volume
      # writable whose files root owns.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
  # Two replicas on one node are lost together.
  topologySpreadConstraints:
    kubernetes.io/hostname:
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
