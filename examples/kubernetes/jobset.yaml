# The Job of job.yaml in a JobSet. The comments of job.yaml explain it.
#
# All pods belong to one Job, which replaces them one by one. With a Job for each pod, or with a
# backoffLimit of 0, the JobSet would fail or restart all pods because of one.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata: {name: train-17}
spec:
  replicatedJobs:
  - name: node
    replicas: 1
    template:
      spec:
        completionMode: Indexed
        completions: 4
        parallelism: 4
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
              image: registry.example.com/train:17
              env:
              - name: JOB_UID
                valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
              - name: RESILIENT_MACHINE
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
              - --rdzv-conf=remember=2592000,join_timeout=1800,cacert=/tls/tls.crt,cert=/tls/tls.crt,key=/tls/tls.key
              - --shutdown-timeout=50
              - --machine-file=/shared/machines.txt
              - --checkpoint-dir=/shared/train-17/checkpoints
              - --checkpoint-every=500
              - --log-dir=/shared/train-17/logs
              - train.py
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
