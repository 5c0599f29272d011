# A job on four pods, which continues on three. docs/operate/kubernetes.md explains it.
apiVersion: batch/v1
kind: Job
metadata: {name: train-17}
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimit: 1000000            # replace a failed pod, however often this happens
  podFailurePolicy:
    rules:
    - action: Ignore               # the pod was evicted or preempted
      onPodConditions: [{type: DisruptionTarget}]
    - action: FailJob              # the whole job has failed; 68 and 69 concern only one pod
      onExitCodes: {operator: In, values: [1, 2, 70]}
  template:
    metadata: {labels: {app: resilient}}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 60   # more than --shutdown-timeout
      affinity:                    # avoid the machines that a job has excluded
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            preference: {matchExpressions: [{key: resilient/excluded, operator: DoesNotExist}]}
      containers:
      - name: node
        image: registry.example.com/train:17
        env:
        - name: JOB_UID            # no later Job has it, and a suspended Job keeps it
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
        - name: RESILIENT_MACHINE  # the host name is that of the pod
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        - name: RESILIENT_RDZV_SECRET
          valueFrom: {secretKeyRef: {name: resilient, key: secret}}
        command:
        - resilient-run
        - --nnodes=3:4
        - --nproc-per-node=8
        - --rdzv-backend=etcd3
        - --rdzv-endpoint=etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379
        - --rdzv-id=$(JOB_UID)
        # For 30 days, a pod that starts after the end learns that the job is done.
        - --rdzv-conf=remember=2592000,join_timeout=1800,cacert=/tls/tls.crt,cert=/tls/tls.crt,key=/tls/tls.key
        - --shutdown-timeout=50
        - --machine-file=/shared/machines.txt
        - --checkpoint-dir=/shared/train-17/checkpoints
        - --checkpoint-every=500
        - --log-dir=/shared/train-17/logs
        - train.py
        resources:                 # the memory includes what the job puts into /dev/shm
          requests: {cpu: 32, memory: 256Gi}
          limits: {nvidia.com/gpu: 8}
        volumeMounts:
        - {name: shm, mountPath: /dev/shm}
        - {name: shared, mountPath: /shared}
        - {name: tls, mountPath: /tls}
      volumes:
      - {name: shm, emptyDir: {medium: Memory, sizeLimit: 64Gi}}   # the default of 64 MB is too small
      - {name: shared, persistentVolumeClaim: {claimName: runs}}
      - {name: tls, secret: {secretName: etcd}}
