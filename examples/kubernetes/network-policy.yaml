# gloo and NCCL use any port, and accept everybody. So only training pods may reach training pods.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: resilient}
spec:
  podSelector: {matchLabels: {app: resilient}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: resilient}}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: etcd}
spec:
  podSelector: {matchLabels: {app: etcd}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: resilient}}}]
    ports: [{port: 2379}]
  - from: [{podSelector: {matchLabels: {app: etcd}}}]
