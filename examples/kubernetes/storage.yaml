# The volume for checkpoints and logs. All pods write to it at once, so it must be ReadWriteMany.
# Add a storageClassName if the default class of your cluster does not offer this mode.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: runs}
spec:
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 100Gi}}
