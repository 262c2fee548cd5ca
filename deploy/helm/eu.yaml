---
# Source: pontoon/templates/functions.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eu-sums
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: sums
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: eu
      app.kubernetes.io/name: sums

---
# Source: pontoon/templates/nodes.yaml
# Upgrades of machines take one node at a time, and wait until it is back.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eu
  labels:
    app.kubernetes.io/name: pontoon
    app.kubernetes.io/instance: eu
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: pontoon
      app.kubernetes.io/instance: eu
---
# Source: pontoon/templates/nodes.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: eu
  labels:
    app.kubernetes.io/name: pontoon
    app.kubernetes.io/instance: eu
  annotations:
    pontoon/initial-members: "3"
data:
  eu-0.toml: |
    name = "eu-0"
    region = "eu"
    data_dir = "/var/lib/pontoon"
    
    [cluster]
    name = "prod"
    host = "eu.example.com"
    join_token_file = "/etc/pontoon/join-token/join-token"
    join = false
    members = [
        { name = "eu-0", region = "eu", peer = "eu-0.eu.default.svc.cluster.local:10085" },
        { name = "eu-1", region = "eu", peer = "eu-1.eu.default.svc.cluster.local:10085" },
        { name = "eu-2", region = "eu", peer = "eu-2.eu.default.svc.cluster.local:10085" },
    ]
    
    [listen]
    client_tls = "0.0.0.0:10443"
    worker = "0.0.0.0:10086"
    peer = "0.0.0.0:10085"
    admin = "0.0.0.0:10080"
    ops = "0.0.0.0:10083"
    
    [advertise]
    client = "eu.example.com:443"
    worker = "eu-0.eu.default.svc.cluster.local:10086"
    peer = "eu-0.eu.default.svc.cluster.local:10085"
    admin = "eu-0.eu.default.svc.cluster.local:10080"
    ops = "eu-0.eu.default.svc.cluster.local:10083"
    
    [limits]
    drain_notice_ms = 10000
    drain_deadline_ms = 300000
    
    [tls]
    ca_file = "/etc/pontoon/tls/ca.crt"
    cert_file = "/etc/pontoon/tls/tls.crt"
    key_file = "/etc/pontoon/tls/tls.key"
    client_cert_file = "/etc/pontoon/client-tls/tls.crt"
    client_key_file = "/etc/pontoon/client-tls/tls.key"
  eu-1.toml: |
    name = "eu-1"
    region = "eu"
    data_dir = "/var/lib/pontoon"
    
    [cluster]
    name = "prod"
    host = "eu.example.com"
    join_token_file = "/etc/pontoon/join-token/join-token"
    join = false
    members = [
        { name = "eu-0", region = "eu", peer = "eu-0.eu.default.svc.cluster.local:10085" },
        { name = "eu-1", region = "eu", peer = "eu-1.eu.default.svc.cluster.local:10085" },
        { name = "eu-2", region = "eu", peer = "eu-2.eu.default.svc.cluster.local:10085" },
    ]
    
    [listen]
    client_tls = "0.0.0.0:10443"
    worker = "0.0.0.0:10086"
    peer = "0.0.0.0:10085"
    admin = "0.0.0.0:10080"
    ops = "0.0.0.0:10083"
    
    [advertise]
    client = "eu.example.com:443"
    worker = "eu-1.eu.default.svc.cluster.local:10086"
    peer = "eu-1.eu.default.svc.cluster.local:10085"
    admin = "eu-1.eu.default.svc.cluster.local:10080"
    ops = "eu-1.eu.default.svc.cluster.local:10083"
    
    [limits]
    drain_notice_ms = 10000
    drain_deadline_ms = 300000
    
    [tls]
    ca_file = "/etc/pontoon/tls/ca.crt"
    cert_file = "/etc/pontoon/tls/tls.crt"
    key_file = "/etc/pontoon/tls/tls.key"
    client_cert_file = "/etc/pontoon/client-tls/tls.crt"
    client_key_file = "/etc/pontoon/client-tls/tls.key"
  eu-2.toml: |
    name = "eu-2"
    region = "eu"
    data_dir = "/var/lib/pontoon"
    
    [cluster]
    name = "prod"
    host = "eu.example.com"
    join_token_file = "/etc/pontoon/join-token/join-token"
    join = false
    members = [
        { name = "eu-0", region = "eu", peer = "eu-0.eu.default.svc.cluster.local:10085" },
        { name = "eu-1", region = "eu", peer = "eu-1.eu.default.svc.cluster.local:10085" },
        { name = "eu-2", region = "eu", peer = "eu-2.eu.default.svc.cluster.local:10085" },
    ]
    
    [listen]
    client_tls = "0.0.0.0:10443"
    worker = "0.0.0.0:10086"
    peer = "0.0.0.0:10085"
    admin = "0.0.0.0:10080"
    ops = "0.0.0.0:10083"
    
    [advertise]
    client = "eu.example.com:443"
    worker = "eu-2.eu.default.svc.cluster.local:10086"
    peer = "eu-2.eu.default.svc.cluster.local:10085"
    admin = "eu-2.eu.default.svc.cluster.local:10080"
    ops = "eu-2.eu.default.svc.cluster.local:10083"
    
    [limits]
    drain_notice_ms = 10000
    drain_deadline_ms = 300000
    
    [tls]
    ca_file = "/etc/pontoon/tls/ca.crt"
    cert_file = "/etc/pontoon/tls/tls.crt"
    key_file = "/etc/pontoon/tls/tls.key"
    client_cert_file = "/etc/pontoon/client-tls/tls.crt"
    client_key_file = "/etc/pontoon/client-tls/tls.key"
  eu-3.toml: |
    name = "eu-3"
    region = "eu"
    data_dir = "/var/lib/pontoon"
    
    [cluster]
    name = "prod"
    host = "eu.example.com"
    join_token_file = "/etc/pontoon/join-token/join-token"
    join = true
    members = [
        { name = "eu-0", region = "eu", peer = "eu-0.eu.default.svc.cluster.local:10085" },
        { name = "eu-1", region = "eu", peer = "eu-1.eu.default.svc.cluster.local:10085" },
        { name = "eu-2", region = "eu", peer = "eu-2.eu.default.svc.cluster.local:10085" },
    ]
    
    [listen]
    client_tls = "0.0.0.0:10443"
    worker = "0.0.0.0:10086"
    peer = "0.0.0.0:10085"
    admin = "0.0.0.0:10080"
    ops = "0.0.0.0:10083"
    
    [advertise]
    client = "eu.example.com:443"
    worker = "eu-3.eu.default.svc.cluster.local:10086"
    peer = "eu-3.eu.default.svc.cluster.local:10085"
    admin = "eu-3.eu.default.svc.cluster.local:10080"
    ops = "eu-3.eu.default.svc.cluster.local:10083"
    
    [limits]
    drain_notice_ms = 10000
    drain_deadline_ms = 300000
    
    [tls]
    ca_file = "/etc/pontoon/tls/ca.crt"
    cert_file = "/etc/pontoon/tls/tls.crt"
    key_file = "/etc/pontoon/tls/tls.key"
    client_cert_file = "/etc/pontoon/client-tls/tls.crt"
    client_key_file = "/etc/pontoon/client-tls/tls.key"
---
# Source: pontoon/templates/nodes.yaml
# The nodes' names in DNS. They need each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  name: eu
spec:
  clusterIP: None
  ports:
  - name: peer
    port: 10085
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
---
# Source: pontoon/templates/nodes.yaml
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  name: eu-admin
spec:
  ports:
  - name: admin
    port: 10080
    targetPort: admin
  selector:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  type: ClusterIP
---
# Source: pontoon/templates/nodes.yaml
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  name: eu-clients
spec:
  ports:
  - name: clients
    port: 443
    targetPort: clients
  selector:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  type: LoadBalancer
---
# Source: pontoon/templates/nodes.yaml
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  name: eu-workers
spec:
  ports:
  - name: workers
    port: 10086
    targetPort: workers
  selector:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  type: ClusterIP

---
# Source: pontoon/templates/functions.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: sums
  name: eu-sums
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/instance: eu
      app.kubernetes.io/name: sums
  strategy:
    rollingUpdate:
      maxSurge: 0
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/component: worker
        app.kubernetes.io/instance: eu
        app.kubernetes.io/name: sums
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - sidecar
        - --worker=127.0.0.1:8001
        - --region=eu
        - --nodes=eu-workers.default.svc:10086
        - --name=$(POD)
        - --worker-key-file=/etc/pontoon/key/worker-key
        - --ca-file=/etc/pontoon/tls/ca.crt
        - --drain-timeout=300
        - --ops=0.0.0.0:10083
        - --slots=8
        env:
        - name: POD
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        image: pontoon:0.10.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: ops
        name: sidecar
        ports:
        - containerPort: 10083
          name: ops
        readinessProbe:
          httpGet:
            path: /readyz
            port: ops
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 65532
          runAsNonRoot: true
          runAsUser: 65532
          seccompProfile:
            type: RuntimeDefault
        volumeMounts:
        - mountPath: /etc/pontoon/key
          name: key
        - mountPath: /etc/pontoon/tls
          name: tls
      enableServiceLinks: false
      initContainers:
      - image: registry.example.com/sums:1
        name: function
        resources:
          limits:
            nvidia.com/gpu: 1
        restartPolicy: Always
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
      nodeSelector:
        gpu: "true"
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 330
      volumes:
      - name: key
        secret:
          secretName: sums-worker-key
      - name: tls
        secret:
          items:
          - key: ca.crt
            path: ca.crt
          secretName: pontoon-tls
---
# Source: pontoon/templates/nodes.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/instance: eu
    app.kubernetes.io/name: pontoon
  name: eu
spec:
  minReadySeconds: 10
  podManagementPolicy: Parallel
  replicas: 4
  selector:
    matchLabels:
      app.kubernetes.io/instance: eu
      app.kubernetes.io/name: pontoon
  serviceName: eu
  template:
    metadata:
      annotations:
        pontoon/config: 129e48e74d4eab775d39886c24538a3076f09ad6445cd5304df832806089ad0b
      labels:
        app.kubernetes.io/instance: eu
        app.kubernetes.io/name: pontoon
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - node
        - --config=/etc/pontoon/config/$(NODE).toml
        - --set=log.format=json
        env:
        - name: NODE
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: PONTOON_ENDPOINT
          value: /etc/pontoon/config/$(NODE).toml
        image: pontoon:0.10.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: ops
          periodSeconds: 10
          timeoutSeconds: 5
        name: node
        ports:
        - containerPort: 10443
          name: clients
        - containerPort: 10086
          name: workers
        - containerPort: 10085
          name: peer
        - containerPort: 10080
          name: admin
        - containerPort: 10083
          name: ops
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: ops
          periodSeconds: 2
        resources:
          requests:
            cpu: 500m
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        volumeMounts:
        - mountPath: /var/lib/pontoon
          name: data
        - mountPath: /etc/pontoon/config
          name: config
        - mountPath: /etc/pontoon/join-token
          name: join-token
        - mountPath: /etc/pontoon/tls
          name: tls
        - mountPath: /etc/pontoon/client-tls
          name: client-tls
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 360
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: eu
            app.kubernetes.io/name: pontoon
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: eu
            app.kubernetes.io/name: pontoon
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
      volumes:
      - configMap:
          name: eu
        name: config
      - name: join-token
        secret:
          defaultMode: 288
          secretName: pontoon-join-token
      - name: tls
        secret:
          defaultMode: 288
          secretName: pontoon-tls
      - name: client-tls
        secret:
          defaultMode: 288
          secretName: pontoon-tls
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 10Gi
