# SeaweedFS in one pod, as the profile `restricted` admits it. Only its S3 listens beyond loopback. Its objects end with the pod.
apiVersion: v1
kind: ConfigMap
metadata: {name: s3}
data:
  users.json: |
    {"identities": [{"name": "jobs", "credentials": [{"accessKey": "id", "secretKey": "secret"}], "actions": ["Read", "Write", "List"]}]}
---
apiVersion: v1
kind: Service
metadata: {name: s3}
spec:
  selector: {app: s3}
  ports: [{port: 8333}]
---
apiVersion: v1
kind: Pod
metadata: {name: s3, labels: {app: s3}}
spec:
  terminationGracePeriodSeconds: 0
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: s3
      image: IMAGE
      imagePullPolicy: IfNotPresent
      workingDir: /tmp
      args:
        - server
        - -dir=/tmp
        - -ip=127.0.0.1
        - -ip.bind=127.0.0.1
        - -master.peers=none
        - -master.telemetry=false
        - -master.volumeSizeLimitMB=256
        - -volume.max=32
        - -s3
        - -s3.ip.bind=0.0.0.0
        - -s3.config=/config/users.json
        - -s3.port.iceberg=0
      readinessProbe: {tcpSocket: {port: 8333}, periodSeconds: 1}
      resources: {requests: {cpu: 100m}}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: data, mountPath: /tmp}, {name: config, mountPath: /config}]
  volumes: [{name: data, emptyDir: {}}, {name: config, configMap: {name: s3}}]
