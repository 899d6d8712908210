version: v2
lint:
  use:
    - STANDARD
    - COMMENT_SERVICE
    - COMMENT_RPC
  except:
    # `quiesce.v1.Records/Get` reads better than `RecordsService/Get`, as with etcd's KV and Lease.
    - SERVICE_SUFFIX
    # A request is named after its verb and resource, as in Google's AIP-133: `CreateBackupRequest`. This rule would
    # require `BackupsCreateRequest`.
    - RPC_REQUEST_STANDARD_NAME
    # A method returns the resource itself, such as a Policy (AIP-131). These two rules would require a wrapper each.
    - RPC_RESPONSE_STANDARD_NAME
    - RPC_REQUEST_RESPONSE_UNIQUE
breaking:
  use:
    # Unlike WIRE_JSON, this also notices a service or a method that was renamed or removed.
    - PACKAGE
