# The guide's `my-values.yaml`. These must survive the loss of the site.
imagePullSecrets: [{name: registry}]
# Otherwise a pod without the password would start from the cache of its machine.
imagePullPolicy: Always
# The API server changes this size to 60Gi.
storage: 61440Mi
web: {enabled: true}
