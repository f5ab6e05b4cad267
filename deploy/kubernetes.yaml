# A three-member zmesh cluster with one volume per member and encrypted links.
#
# First generate the keys and store them in a secret (run this in an empty directory):
#
#   for i in 0 1 2; do
#     key=$(zmesh key new zmesh-$i.key)
#     zmesh key allow zmesh-$i "$key" --role peer --allow-list node.allow
#     echo "zmesh-$i@tcp://zmesh-$i.zmesh:7700#$key" >> peers
#   done
#   head -c 32 /dev/urandom | base64 > http.tokens
#   kubectl create secret generic zmesh --from-file=.
#
# /metrics needs a token from http.tokens, which scraping by annotation does not send. Scrape the port `http` of
# the Service with a job of its own: see docs/operating/monitor.md.
#
# Then set `image` below to your zmesh image, and run: kubectl apply -f kubernetes.yaml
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zmesh
spec:
  # Two of three are a majority.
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
  selector:
    matchLabels: {app: zmesh}
  template:
    metadata:
      labels: {app: zmesh}
    spec:
      terminationGracePeriodSeconds: 15
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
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
          image: zmesh:0.2.0
          command: [/bin/sh, -ec]
          args:
            - |
              umask 077
              # zmesh refuses a key file that others can read, and secret files are group-readable.
              # `install` also replaces the copy from an earlier start and resets its mode, which fsGroup widens.
              install -m 600 "/secret/$POD.key" /data/node.key
              peers=$(grep -v "^$POD@" /secret/peers | tr '\n' ,)
              exec zmesh serve --id "$POD" --data-dir /data/zmesh \
                --members zmesh-0,zmesh-1,zmesh-2 --peer "${peers%,}" \
                --bind 'tcp://*:7700' --advertise "tcp://$POD.zmesh:7700" \
                --key-file /data/node.key --allow-list /secret/node.allow \
                --http '*:7780' --http-token-file /secret/http.tokens --http-without-tls
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: mesh, containerPort: 7700}
            - {name: http, containerPort: 7780}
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
            periodSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 256Mi}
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
