# The Job of job.yaml as a TrainJob of Kubeflow Trainer. The comments of job.yaml explain it.
#
# The runtime has no `torch` policy. This policy would make pod 0 the rendezvous, so that the job
# could not survive the loss of this pod.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata: {name: resilient}
spec:
  mlPolicy: {numNodes: 4}
  template:
    spec:
      replicatedJobs:
      - name: node
        template:
          metadata: {labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}}
          spec:
            completionMode: Indexed
            backoffLimit: 1000000
            podFailurePolicy:
              rules:
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget}]
              - action: FailJob
                onExitCodes: {operator: In, values: [1, 2, 70]}
            template:
              metadata: {labels: {app: resilient}}
              spec:
                restartPolicy: Never
                terminationGracePeriodSeconds: 60
                affinity:
                  nodeAffinity:
                    preferredDuringSchedulingIgnoredDuringExecution:
                    - weight: 100
                      preference: {matchExpressions: [{key: resilient/excluded, operator: DoesNotExist}]}
                containers:
                - name: node
                  env:
                  - name: JOB_UID
                    valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                  - name: RESILIENT_MACHINE
                    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
                  - name: RESILIENT_RDZV_SECRET
                    valueFrom: {secretKeyRef: {name: resilient, key: secret}}
                  command:
                  - resilient-run
                  - --rdzv-backend=etcd3
                  - --rdzv-endpoint=etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379
                  - --rdzv-id=$(JOB_UID)
                  - --rdzv-conf=remember=2592000,join_timeout=1800,cacert=/tls/tls.crt,cert=/tls/tls.crt,key=/tls/tls.key
                  - --shutdown-timeout=50
                  - --machine-file=/shared/machines.txt
                  resources:
                    requests: {cpu: 32, memory: 256Gi}
                    limits: {nvidia.com/gpu: 8}
                  volumeMounts:
                  - {name: shm, mountPath: /dev/shm}
                  - {name: shared, mountPath: /shared}
                  - {name: tls, mountPath: /tls}
                volumes:
                - {name: shm, emptyDir: {medium: Memory, sizeLimit: 64Gi}}
                - {name: shared, persistentVolumeClaim: {claimName: runs}}
                - {name: tls, secret: {secretName: etcd}}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: {name: train-17}
spec:
  runtimeRef: {kind: TrainingRuntime, name: resilient}
  trainer:
    image: registry.example.com/train:17
    numNodes: 4
    args:                          # they follow the command of the runtime
    - --nnodes=3:4
    - --nproc-per-node=8
    - --checkpoint-dir=/shared/train-17/checkpoints
    - --checkpoint-every=500
    - --log-dir=/shared/train-17/logs
    - train.py
