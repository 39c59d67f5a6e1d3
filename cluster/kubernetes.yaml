# Three nodes as a StatefulSet. cluster/README.md has the commands for the first start.
# The image is made with cluster/Dockerfile; put its name in your registry below.

# The pods' own names: raftkv-0.raftkv and so on. The nodes need each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: raftkv
  labels: {app.kubernetes.io/name: raftkv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: raftkv}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
# One name for clients, and for pods that join: it leads to nodes that serve.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-client
  labels: {app.kubernetes.io/name: raftkv}
spec:
  selector: {app.kubernetes.io/name: raftkv}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Evictions take one node at a time, and only while all others serve.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftkv
  labels: {app.kubernetes.io/name: raftkv}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
---
# The clients' port is for the pods of this namespace, and the peers' port is for the nodes alone.
# cluster/README.md shows how to admit other namespaces.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftkv
  labels: {app.kubernetes.io/name: raftkv}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftkv}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: client}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftkv}
      ports:
        - {port: peer}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
  labels: {app.kubernetes.io/name: raftkv}
spec:
  replicas: 3
  serviceName: raftkv
  # The first start needs several nodes at the same time; one after the other would never be ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftkv}
    spec:
      automountServiceAccountToken: false
      # Kubernetes would add variables such as RAFTKV_CLIENT_PORT, which look like settings of the node.
      enableServiceLinks: false
      # The node hands leadership over and ends its clients' streams, which takes it some seconds at most.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          # Preferred, so that the set also starts on a cluster of one machine.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: raftkv}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: raftkv
          image: raftkv:local
          env:
            - name: RAFTKV_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # The pods of the first start, whatever `replicas` says later. Do not change it.
            - name: FIRST_MEMBERS
              value: raftkv-0=raftkv-0.raftkv:2380,raftkv-1=raftkv-1.raftkv:2380,raftkv-2=raftkv-2.raftkv:2380
            # `new` while the cluster is formed. Without the ConfigMap, a pod without data never forms a new one.
            - name: FIRST_START
              valueFrom: {configMapKeyRef: {name: raftkv-first-start, key: state, optional: true}}
            - {name: RAFTKV_DATA_DIR, value: /var/lib/raftkv/data}
            - {name: RAFTKV_LISTEN_CLIENT, value: "0.0.0.0:2379"}
            - {name: RAFTKV_LISTEN_PEER, value: "0.0.0.0:2380"}
            - {name: RAFTKV_ADVERTISE_CLIENT, value: "$(RAFTKV_NAME).raftkv.$(POD_NAMESPACE).svc:2379"}
            - {name: RAFTKV_ADVERTISE_PEER, value: "$(RAFTKV_NAME).raftkv:2380"}
          command:
            - sh
            - -c
            - |
              case ",$FIRST_MEMBERS," in
                *",$RAFTKV_NAME="*)
                  exec raftkv node --rejoin --initial-cluster "$FIRST_MEMBERS" \
                    --initial-cluster-state "${FIRST_START:-existing}" ;;
                *) exec raftkv node --rejoin --join raftkv-client:2379 ;;
              esac
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          # The process serves, with or without the others. Opening a large store may take its time.
          startupProbe:
            grpc: {port: 2379}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            grpc: {port: 2379}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The node can answer clients: it has a leader, and is not far behind it.
          readinessProbe:
            grpc: {port: 2379, service: raftkv.v1.KV}
            periodSeconds: 5
            timeoutSeconds: 5
          # No limits: a throttled node misses heartbeats, and the cluster elects in vain.
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftkv}
            # `lost-writes` and `snapshot status -` make temporary copies.
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
