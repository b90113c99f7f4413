---
argument_specs:
  main:
    short_description: Sets up the hosts of burstbay_servers as one cluster
    description: The variables of the role C(common) apply too. The collection applies the defaults below.
    options:
      burstbay_address:
        description: The IP address or name at which all servers and clients reach this server over TCP.
        type: str
        required: true
      burstbay_port:
        description: The port of that address, and the default port of the rails.
        type: int
        default: 7400
      burstbay_rails:
        description: Further endpoints. An interface of the host must have each address.
        type: list
        elements: dict
        default: []
        options:
          address:
            description: The interface's IP address.
            type: str
            required: true
          port:
            description: The port.
            type: int
          protocol:
            description: The transport.
            type: str
            choices: [verbs, tcp]
            default: verbs
          traffic:
            description: The peers that use the rail.
            type: str
            choices: [all, clients, servers]
            default: all
          trusted:
            description: States that the fabric needs no encryption. A verbs rail needs it while encryption is required, as it is by default.
            type: bool
      burstbay_log:
        description: The device of the commit log. It has exactly one of C(path), C(pci) and C(nvmeof).
        type: dict
        required: true
        options: &store
          path:
            description: A block device, or a file with a C(size).
            type: str
          size:
            description: The size of the file to create.
            type: str
          pci:
            description: The address of an NVMe controller, in quotes.
            type: str
          nvmeof:
            description: An NVMe over Fabrics subsystem, as C(tcp://HOST:PORT/NQN) or C(rdma://HOST:PORT/NQN).
            type: str
          namespace:
            description: The controller's namespace, if it is not 1.
            type: int
          driver:
            description: The provider, if it is not the default of the installed bbd.
            type: str
            choices: [spdk, vfio]
      burstbay_devices:
        description: The data devices, with the keys of C(burstbay_log).
        type: list
        elements: dict
        default: []
        options: *store
      burstbay_witness:
        description: Whether the server only votes, and has no data devices.
        type: bool
        default: false
      burstbay_domain:
        description: The server's failure domain, such as its rack.
        type: str
      burstbay_quotas:
        description: Sizes by the name or number of a Unix group. If it is set, all other quotas are removed.
        type: dict
      burstbay_qos_rules:
        description: Limits and weights. If it is set, the other rules are removed, except those for jobs and users' own.
        type: list
        elements: dict
      burstbay_bfs_path:
        description: The mount point of the backing file system, which the site mounts on all servers.
        type: str
        required: true
      burstbay_bfs_threads:
        description: The number of threads for calls on the backing file system.
        type: int
      burstbay_buffers:
        description: The size of the buffer pool.
        type: str
        default: 256MiB
      burstbay_huge_pages:
        description: The size of the huge page pool. With C(pci) or C(nvmeof), the default is the buffers plus 128 MiB.
        type: str
      burstbay_shards:
        description: The number of shards that a format creates. By default, the server chooses.
        type: int
      burstbay_reactors:
        description: The number of threads that run the shards and serve connections. The default is one per shard.
        type: int
      burstbay_metadata_memory:
        description: The memory limit for metadata. The default follows from the server's memory.
        type: str
      burstbay_batch_scheduling:
        description: Whether the server runs under SCHED_BATCH.
        type: bool
      burstbay_io_driver:
        description: The server's I/O driver. Unless it is C(epoll), a host that disables io_uring gets it for privileged processes.
        type: str
        choices: [auto, io_uring, epoll]
      burstbay_nvme_timeout:
        description: Seconds until an NVMe command times out.
        type: int
      burstbay_punch_holes:
        description: Whether automatic unmap punches holes in devices that are files.
        type: bool
      burstbay_log_level:
        description: The log filter. A change needs no restart.
        type: str
      burstbay_server_settings:
        description: Keys of bb.conf that have no variable, by the name of their table. C(bbd check) validates them on the host.
        type: dict
        default: {}
      burstbay_server_environment:
        description: Environment variables of the server.
        type: dict
        default: {}
      burstbay_admin_group:
        description: The group whose members may change the cluster, besides root.
        type: str
      burstbay_fence_command:
        description: The program that powers the host of a frozen server off, and its arguments.
        type: list
        elements: str
      burstbay_fence_delay:
        description: How long a server that is marked down may keep its lock, such as 15s.
        type: str
      burstbay_fence_timeout:
        description: The time limit of the fence command, such as 60s.
        type: str
      burstbay_metrics:
        description: Whether the server serves metrics and the status page. By default it does if burstbay_monitoring has hosts.
        type: bool
      burstbay_metrics_address:
        description: Their address. The default is C(burstbay_address) if burstbay_monitoring has hosts, and otherwise loopback.
        type: str
      burstbay_metrics_port:
        description: Their port.
        type: int
        default: 9740
      burstbay_geometry:
        description: The data and parity blocks of a parity group, when the cluster is created.
        type: str
        default: 2+1
      burstbay_expected_nodes:
        description: The number of servers that a new cluster is sized for. The default is those in the inventory, without witnesses.
        type: int
      burstbay_partitions:
        description: The number of metadata partitions, when the cluster is created.
        type: int
      burstbay_region:
        description: The region size of files, when the cluster is created.
        type: str
      burstbay_placement:
        description: How devices are chosen, when the cluster is created.
        type: str
        choices: [least-loaded, deterministic]
      burstbay_old_address:
        description: For replace_node.yml, the old node's C(burstbay_address) if it differs.
        type: str
      burstbay_flush:
        description: Whether shutdown.yml syncs all dirty data first.
        type: bool
        default: true
      burstbay_accept_destructive:
        description: Whether accept.yml may overwrite and format blank devices, and kill a server.
        type: bool
        default: false
      burstbay_accept_size:
        description: The size of the tree that each client copies in accept.yml. The default is four times the buffers.
        type: str
      burstbay_accept_directory:
        description: A local directory on the clients with room for that tree.
        type: str
        default: /var/tmp
      burstbay_accept_idle_seconds:
        description: How long accept.yml measures the idle load.
        type: int
        default: 60
      burstbay_accept_reports:
        description: The controller's directory for the report of accept.yml. The default is the current one.
        type: str
