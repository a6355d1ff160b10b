# Saves one account; see docs/restore-points.md. Set the image, the bucket and the server, then:
#
#   kubectl create secret generic nats-backup --from-literal=NATS_USER=backup --from-literal=NATS_PASSWORD=... \
#     --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl create secret generic nats-backup-key --from-file=key=backup.key
#   kubectl apply -f cronjob.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  # NatsBackupJobTooOld in alerts.yml needs this name.
  name: nats-backup
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The command retries by itself, and the next job follows soon.
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: { runAsNonRoot: true, fsGroup: 10001, seccompProfile: { type: RuntimeDefault } }
          containers:
            - name: backup
              image: YOUR.REGISTRY/nats-server:latest
              command: [nats-server, backup, save]
              args: ["--to", "s3://my-bucket/shop", "--keep", "30d", "--key-file", "/etc/nats-backup/key", "--json"]
              env:
                - { name: NATS_URL, value: "nats://nats:4222" }
                - { name: AWS_REGION, value: eu-west-1 }
              envFrom:
                - secretRef: { name: nats-backup }
              resources:
                requests: { cpu: 100m, memory: 128Mi }
                limits: { memory: 512Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: key, mountPath: /etc/nats-backup, readOnly: true }
                - { name: spool, mountPath: /tmp }
          volumes:
            - name: key
              secret: { secretName: nats-backup-key }
            # Needs room for the largest stream.
            - name: spool
              emptyDir: {}
