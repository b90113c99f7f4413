---
argument_specs:
  main:
    short_description: Sets up the hosts of burstbay_clients, and mounts the buffer
    description: The variables of the role C(common) apply too. The collection applies the defaults below.
    options:
      burstbay_mount_point:
        description: >-
          The mount point of the buffer. With an empty string, the host has no mount. On a host that is no
          server, it may be the path of the backing file system.
        type: str
        default: /mnt/bb
      burstbay_mount_options:
        description: Options of bbfs, such as C(clients=4).
        type: list
        elements: str
        default: []
      burstbay_unmount:
        description: Whether shutdown.yml unmounts the buffer. If it does not, the mount waits for the servers.
        type: bool
        default: true
      burstbay_ime_compat:
        description: Whether to install the ime-* commands and /opt/ddn/ime.
        type: bool
        default: true
      burstbay_client_settings:
        description: Settings for the table C([client]) of bb.conf.
        type: dict
        options:
          net_if:
            description: The interfaces, such as C(ib0-verbs,ib1-verbs).
            type: str
          job_ranks:
            description: The processes of a job, in place of the count from its launcher.
            type: int
          ranks_per_node:
            description: The processes that share this host's buffers and queue pairs.
            type: int
          queue_pairs:
            description: The most verbs connections of one process.
            type: int
          connect_rate:
            description: Verbs connections that a whole job opens per second.
            type: int
          connect_timeout:
            description: Seconds for one attempt to connect.
            type: float
          resolve_timeout:
            description: Seconds to resolve a verbs address, and again for its path.
            type: float
          relaxed_ordering:
            description: Whether the adapter may reorder its PCIe accesses.
            type: bool
          traffic_class:
            description: The traffic class of verbs connections, from 0 to 255.
            type: int
          ack_timeout:
            description: The exponent of the time after which an adapter sends a packet again.
            type: int
          helper_threads:
            description: The threads for copies, parity and checksums, from 0 to 64.
            type: int
          rpc_conn_no_activity_timeout:
            description: Seconds after which an idle verbs connection is pinged.
            type: int
          pgeom:
            description: The geometry of the data that this host writes.
            type: str
          data_placement_type:
            description: The placement of the data that this host writes.
            type: str
            choices: [DETERMINISTIC, NONDETERMINISTIC]
          command_timeout:
            description: Seconds that a call waits for servers or for space.
            type: int
          init_timeout:
            description: Seconds allowed for the first connection.
            type: int
          entry_timeout:
            description: Seconds for which the kernel may cache the mount's names.
            type: float
          rd_buffers:
            description: MiB of read cache.
            type: int
          wr_buffers:
            description: MiB of unacknowledged writes.
            type: int
          disable_ra:
            description: Whether to disable read-ahead.
            type: bool
          debug_level:
            description: The log level, from 0 (trace) to 5 (fatal).
            type: int
            choices: [0, 1, 2, 3, 4, 5]
