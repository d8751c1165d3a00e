apiVersion: apps/v1
kind: StatefulSet
metadata:
  annotations:
    ringmaster.dev/recipe: '{"shards":1,"copies":2,"image":"ringmaster-node:1","memory":{"max":"1Gi","policy":"allkeys-lru"},"resources":{},"threads":0,"consistency":{"acks":"inSync","minInSync":1,"copyLagMs":1000,"onDataLoss":"StartEmpty"},"storage":{"type":"Memory"},"placement":{"spread":"topology.kubernetes.io/zone"},"maintenance":{"onCordon":"Replace","repairAfterSeconds":60},"auth":{},"clusterMode":true}'
    ringmaster.dev/template: 91c6aaa5fd
  labels:
    app.kubernetes.io/component: cache
    app.kubernetes.io/instance: sessions
    app.kubernetes.io/managed-by: ringmaster
    app.kubernetes.io/name: ringmaster
    ringmaster.dev/cluster: 6f1e5a4c-0000-4000-8000-000000000001
    ringmaster.dev/generation: '1'
    ringmaster.dev/holds: vote
    ringmaster.dev/member: '7'
    ringmaster.dev/shard: witness
    velero.io/exclude-from-backup: 'true'
  name: sessions-7
  namespace: shop
  ownerReferences:
  - apiVersion: cache.ringmaster.dev/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: CacheCluster
    name: sessions
    uid: 6f1e5a4c-0000-4000-8000-000000000001
spec:
  podManagementPolicy: Parallel
  replicas: 1
  revisionHistoryLimit: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: cache
      ringmaster.dev/cluster: 6f1e5a4c-0000-4000-8000-000000000001
      ringmaster.dev/member: '7'
  serviceName: sessions-members
  template:
    metadata:
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: data
      labels:
        app.kubernetes.io/component: cache
        app.kubernetes.io/instance: sessions
        app.kubernetes.io/managed-by: ringmaster
        app.kubernetes.io/name: ringmaster
        ringmaster.dev/cluster: 6f1e5a4c-0000-4000-8000-000000000001
        ringmaster.dev/generation: '1'
        ringmaster.dev/holds: vote
        ringmaster.dev/member: '7'
        ringmaster.dev/shard: witness
        velero.io/exclude-from-backup: 'true'
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: cache
                  ringmaster.dev/cluster: 6f1e5a4c-0000-4000-8000-000000000001
              topologyKey: kubernetes.io/hostname
            weight: 10
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: cache
                  ringmaster.dev/cluster: 6f1e5a4c-0000-4000-8000-000000000001
              topologyKey: kubernetes.io/hostname
            weight: 100
      automountServiceAccountToken: false
      containers:
      - args:
        - --member=7
        - --cluster=6f1e5a4c-0000-4000-8000-000000000001
        - --generation=1
        - --cluster-mode=true
        - --token-file=/etc/ringmaster/ring/token
        - --data-dir=/data
        - --client-port=6379
        - --peer-port=7379
        - --http-port=8379
        - --seeds=sessions-members.$(POD_NAMESPACE).svc:7379
        env:
        - name: RINGMASTER_ANNOUNCE_HOST
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: RINGMASTER_NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: POD_UID
          valueFrom:
            fieldRef:
              fieldPath: metadata.uid
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: RINGMASTER_MEMORY_BESIDE_DATA
          value: '268435456'
        image: ringmaster-node:1
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: http
          periodSeconds: 10
          terminationGracePeriodSeconds: 10
          timeoutSeconds: 5
        name: node
        ports:
        - containerPort: 6379
          name: redis
          protocol: TCP
        - containerPort: 6378
          name: outside
          protocol: TCP
        - containerPort: 7379
          name: peer
          protocol: TCP
        - containerPort: 8379
          name: http
          protocol: TCP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: http
          periodSeconds: 1
          timeoutSeconds: 1
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 100m
            memory: 48Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsNonRoot: true
        volumeMounts:
        - mountPath: /data
          name: data
        - mountPath: /etc/ringmaster/ring
          name: ring
          readOnly: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      shareProcessNamespace: true
      terminationGracePeriodSeconds: 600
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: cache
            ringmaster.dev/cluster: 6f1e5a4c-0000-4000-8000-000000000001
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - emptyDir: {}
        name: data
      - name: ring
        secret:
          defaultMode: 292
          items:
          - key: token
            path: token
          secretName: sessions-ring-6f1e5a4c-1
  updateStrategy:
    type: OnDelete
