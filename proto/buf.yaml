version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
    - COMMENTS
  except:
    # Services are named after the resources that they manage (`Halts`, `Budgets`), and SP/1.0
    # defines the name of the service in shackle.v1.
    - SERVICE_SUFFIX
  ignore_only:
    # SP/1.0 defines these names: PostExec takes a PostExecNotification and returns Empty,
    # Heartbeat takes a Heartbeat, and GetSessionState returns a SessionState.
    RPC_REQUEST_STANDARD_NAME:
      - shackle/v1/shackle.proto
    RPC_RESPONSE_STANDARD_NAME:
      - shackle/v1/shackle.proto
    # SP/1.0 defines enum values without a prefix (ACTIVE, PER_SESSION), and gives zero a meaning.
    ENUM_VALUE_PREFIX:
      - shackle/v1/shackle.proto
    ENUM_ZERO_VALUE_SUFFIX:
      - shackle/v1/shackle.proto
breaking:
  use:
    - FILE
