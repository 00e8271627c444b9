# Three pods that form one file system. If one is evicted or lost, the others wait for its replacement, and all continue
# from the last checkpoint in /shared/run.
# See docs/containers.md for the image, the privileges, and what has been tested.
#
#     kubectl create secret generic train --from-literal=secret="$(openssl rand -hex 32)"
#     kubectl apply -f job.yaml
apiVersion: batch/v1
kind: Job
metadata: {name: train}
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 3
  backoffLimitPerIndex: 3 # with backoffLimit, the failure of any pod would double the delay for all
  maxFailedIndexes: 0
  podFailurePolicy: # an interruption does not count toward that limit
    rules:
      - {action: Ignore, onExitCodes: {operator: In, values: [75]}}
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  podReplacementPolicy: Failed # a replacement waits until the old pod has ended
  template:
    spec:
      subdomain: train
      restartPolicy: Never
      terminationGracePeriodSeconds: 300 # for the last round of the drain
      containers:
        - name: train
          image: localhost/my-image-with-benchfs:1
          command:
            - benchfs
            - run
            - --mount=/tmp/fs
            - --attach=/shared/samples:/data
            - --drain=/shared/run:/out
            - --max-restarts=100 # the surviving pods start over in place
            - --join-timeout=1h # and wait this long for a replacement
            - --
          args: [python3, train.py, --epochs=200]
          env: # Kubernetes adds the rank, as JOB_COMPLETION_INDEX
            - {name: PET_NNODES, value: "3"}
            - {name: PET_MASTER_ADDR, value: train-0.train}
            - {name: BENCHFS_JOB_SECRET, valueFrom: {secretKeyRef: {name: train, key: secret}}}
            - {name: BENCHFS_STORAGE_MAX_STORAGE_GB, value: "6"} # keep it 2 GiB below ephemeral-storage
          securityContext:
            runAsUser: 0 # other users do not get added capabilities
            capabilities: {drop: [ALL], add: [SYS_ADMIN]}
            readOnlyRootFilesystem: true
            seccompProfile: {type: RuntimeDefault}
            appArmorProfile: {type: Unconfined} # the default forbids all mounts
          resources:
            limits:
              memory: 4Gi
              ephemeral-storage: 8Gi
              smarter-devices/fuse: 1 # /dev/fuse, by the name that your device plugin gives it
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
            - {name: shared, mountPath: /shared}
      volumes:
        - {name: scratch, emptyDir: {}}
        - {name: shared, persistentVolumeClaim: {claimName: shared}} # ReadWriteMany; not needed with s3:// locations
---
# Gives the first pod the name train-0.train.
apiVersion: v1
kind: Service
metadata: {name: train}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: train}
