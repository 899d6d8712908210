version: v2
lint:
  use:
    - STANDARD
    - COMMENT_SERVICE
    - COMMENT_RPC
  except:
    # `quiesce.v1.Records/Get` reads better than `RecordsService/Get`, as with etcd's KV and Lease.
    - SERVICE_SUFFIX
    # A call answers with the thing itself (a Database, a ReplicaLease) where there is one.
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
    - RPC_REQUEST_RESPONSE_UNIQUE
breaking:
  use:
    # Unlike WIRE_JSON, this also notices a service or a method that was renamed or removed.
    - PACKAGE
