# The address for clients. It leads only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
spec:
  selector: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
  ports:
    - {name: client, port: 7379, targetPort: client}
---
# The DNS name of each member. Members must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: nezha-members
  labels: {app.kubernetes.io/name: nezha}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: nezha, app.kubernetes.io/component: member}
  ports:
    - {name: client, port: 7379, targetPort: client}
    - {name: peer, port: 7380, targetPort: peer}
