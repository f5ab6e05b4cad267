# Three members with a volume each, which form an encrypted cluster from one secret. Set `image` below to your zmesh
# image, and follow docs/operating/install.md. prometheus.yml scrapes them.
apiVersion: v1
kind: Service
metadata:
  name: zmesh
  labels: {app: zmesh}
spec:
  clusterIP: None
  # Members have to find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: zmesh}
  ports:
    - {name: mesh, port: 7700}
    - {name: http, port: 7780}
---
# For HTTP clients: only the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: zmesh-http
  labels: {app: zmesh}
spec:
  selector: {app: zmesh}
  ports:
    - {name: http, port: 7780}
---
# For Redis clients. Those with Sentinel support can name the pods instead: see docs/guide/redis.md.
apiVersion: v1
kind: Service
metadata:
  name: zmesh-redis
  labels: {app: zmesh}
spec:
  selector: {app: zmesh}
  ports:
    - {name: redis, port: 6379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zmesh
spec:
  # Two of three are a majority. A member counts as unavailable until it has caught up.
  maxUnavailable: 1
  selector:
    matchLabels: {app: zmesh}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: zmesh
spec:
  serviceName: zmesh
  replicas: 3
  # Start the pods concurrently: none can become ready on its own.
  podManagementPolicy: Parallel
  # In a rolling update, a member stays ready for this long before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: {app: zmesh}
  template:
    metadata:
      labels: {app: zmesh}
    spec:
      # Allows time to transfer leadership and close the WAL.
      terminationGracePeriodSeconds: 15
      automountServiceAccountToken: false
      # The variables of these Services would start with ZMESH_, like the settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: zmesh}
      containers:
        - name: zmesh
          image: zmesh:0.5.0
          command: [/bin/sh, -ec]
          args:
            - |
              # One entry for each replica. The headless Service resolves these names.
              domain=zmesh.$NAMESPACE.svc:7700
              peers=zmesh-0@tcp://zmesh-0.$domain,zmesh-1@tcp://zmesh-1.$domain,zmesh-2@tcp://zmesh-2.$domain
              set -- --cluster-secret-file /secret/cluster.secret --peer "$peers" --require-tokens
              # Redis clients send their tokens, so the port opens once the Secret has a certificate.
              if [ -e /secret/tls.crt ]; then
                set -- "$@" --redis '*:6379' --redis-cert /secret/tls.crt --redis-key /secret/tls.key
              fi
              # A cluster whose Secret has a key file for each pod keeps those keys.
              if [ -e "/secret/$POD.key" ]; then
                # zmesh refuses a key file that others can read, and fsGroup makes every file group-readable.
                install -m 600 "/secret/$POD.key" /data/node.key
                set -- --key-file /data/node.key --allow-list /secret/node.allow \
                  --members zmesh-0,zmesh-1,zmesh-2 --peer "$(paste -sd , /secret/peers)" \
                  --bind 'tcp://*:7700' --advertise "tcp://$POD.zmesh:7700" --http-token-file /secret/http.tokens
              fi
              exec zmesh serve --id "$POD" --data-dir /data/zmesh --http '*:7780' --http-without-tls "$@"
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          ports:
            - {name: mesh, containerPort: 7700}
            - {name: http, containerPort: 7780}
            - {name: redis, containerPort: 6379}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          # zmesh plans its memory when it starts.
          resizePolicy:
            - {resourceName: memory, restartPolicy: RestartContainer}
          resources:
            # Keep the request equal to the limit: pods that exceed their request are evicted first.
            requests: {cpu: 250m, memory: 6Gi}
            # zmesh reads this limit and fits its messages into it. The rest covers the default store quota (2 GiB)
            # and history (256 MiB). To use less, lower the quota first: see docs/operating/size.md.
            limits: {memory: 6Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: zmesh, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
