# A cluster of three with JetStream, for the official chart (https://github.com/nats-io/k8s):
#
#   kubectl create secret generic nats-admin --from-literal=password=...
#   helm upgrade --install nats nats/nats --values values.yaml --set container.image.registry=YOUR.REGISTRY
#
# To replace the Go servers of a release that exists, keep your own values and change only `container.image`. The
# StatefulSet then replaces one pod after the other, and waits for `/healthz` of each.
container:
  image:
    repository: nats-server
    tag: latest
  env:
    ADMIN_PASSWORD:
      valueFrom:
        secretKeyRef: { name: nats-admin, key: password }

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
  jetstream:
    enabled: true
    fileStore:
      pvc:
        size: 10Gi

podTemplate:
  # Two replicas on one node are lost together.
  topologySpreadConstraints:
    kubernetes.io/hostname:
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
