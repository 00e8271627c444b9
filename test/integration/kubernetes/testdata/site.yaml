# What the example expects of its cluster.
apiVersion: v1
kind: PersistentVolume
metadata: {name: shared}
spec:
  accessModes: [ReadWriteMany]
  capacity: {storage: 10Gi}
  hostPath: {path: SHARED}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec:
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 10Gi}}
---
# Each pod gets variables for this Service, and those look like settings of BenchFS.
apiVersion: v1
kind: Service
metadata: {name: benchfs-metrics-store}
spec:
  ports: [{name: http, port: 9090}]
