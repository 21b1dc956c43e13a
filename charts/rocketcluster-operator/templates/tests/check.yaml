# `helm test`: the definition is there, and one replica of the operator leads.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "operator.name" . }}-check
  namespace: {{ .Release.Namespace }}
  labels: {{- include "operator.labels" . | nindent 4 | replace "rocketcluster-operator\n" "rocketcluster-operator-check\n" }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "operator.serviceAccount" . }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 2 }}
  {{- end }}
  securityContext: {{- include "operator.podSecurity" . | nindent 4 }}
  containers:
  - name: check
    image: {{ include "operator.image" . | quote }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args: [check]
    env: {{- include "operator.env" . | nindent 4 }}
    securityContext: {{- include "operator.containerSecurity" . | nindent 6 }}
