# The source of a migration: three pods, each with a Valkey that needs a password and a Sentinel that does not.
# valkey.rs joins them. In a cluster the Sentinels stay idle.
apiVersion: v1
kind: Service
metadata:
  name: old
spec:
  selector: { app: old }
  ports: [{ name: valkey, port: 6379 }, { name: sentinel, port: 26379 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: old
spec:
  serviceName: old
  replicas: 3
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: old } }
  template:
    metadata:
      labels: { app: old }
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: valkey
          image: localhost/valkey:e2e
          env: [{ name: REDISCLI_AUTH, value: of-the-data }]
          args:
            - --cluster-enabled CLUSTER_ENABLED
            - --requirepass of-the-data
            - --primaryauth of-the-data
            - --repl-diskless-sync-delay 0
            - --dir /data
          resources: { requests: { cpu: 200m } }
          readinessProbe: { tcpSocket: { port: 6379 }, periodSeconds: 2, timeoutSeconds: 5 }
          securityContext: &restricted { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts: [{ name: data, mountPath: /data }]
        - name: sentinel
          image: localhost/valkey:e2e
          command:
            - /bin/sh
            - -c
            - echo protected-mode no >/data/sentinel.conf && exec /usr/bin/valkey-server /data/sentinel.conf --sentinel
          resources: { requests: { cpu: 50m } }
          readinessProbe: { tcpSocket: { port: 26379 }, periodSeconds: 2, timeoutSeconds: 5 }
          securityContext: *restricted
          volumeMounts: [{ name: data, mountPath: /data }]
      volumes: [{ name: data, emptyDir: {} }]
---
# The Valkey that loads the export, and a container for client.py.
apiVersion: v1
kind: Pod
metadata:
  name: exported
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
  containers:
    - name: valkey
      image: localhost/valkey:e2e
      args: [--enable-debug-command local, --dir /data]
      securityContext: &restricted { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts: [{ name: data, mountPath: /data }]
    - name: client
      image: localhost/ringmaster-ledger:e2e
      workingDir: /data
      env: [{ name: PYTHONPATH, value: /clients/python }]
      resources: { requests: { cpu: 200m } }
      securityContext: *restricted
      volumeMounts: [{ name: data, mountPath: /data }]
  volumes: [{ name: data, emptyDir: {} }]
