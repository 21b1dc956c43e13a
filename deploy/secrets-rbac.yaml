# Lets an operator that was installed without Helm read and make Secrets, as spec.security and RocketUser need it:
#   kubectl apply -f deploy/secrets-rbac.yaml
# To allow it in one namespace only, replace the ClusterRoleBinding with a RoleBinding there.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: rocketcluster-operator-secrets
rules:
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: rocketcluster-operator-secrets
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: rocketcluster-operator-secrets}
subjects: [{kind: ServiceAccount, name: rocketcluster-operator, namespace: rocketcluster-system}]
