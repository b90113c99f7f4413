---
argument_specs:
  main:
    short_description: Checks the inventory and the hosts, and installs keys and packages
    description: The other roles include this one. The collection applies the defaults below.
    options:
      burstbay_auth:
        description: The authentication method. With C(none), anyone who can connect can act as root.
        type: str
        choices: [munge, none]
        default: munge
      burstbay_encryption:
        description: Whether TCP connections are encrypted. By default, they must be, unless the method is C(none).
        type: str
        choices: ["off", preferred, required]
      burstbay_manage_munge:
        description: Whether the roles install munge, distribute its key and start it.
        type: bool
        default: true
      burstbay_munge_key_file:
        description: A munge key on the controller, for hosts that have none. Ansible Vault may encrypt it.
        type: str
      burstbay_munge_socket:
        description: The path of munged's socket, if it is not the default.
        type: str
      burstbay_install:
        description: Whether the roles install packages. Use false for hosts that boot from an image.
        type: bool
        default: true
      burstbay_package_directory:
        description: A directory of packages on the controller. Without it, the hosts use their repositories.
        type: str
      burstbay_version:
        description: The version and release to install, such as C(0.5.0-1).
        type: str
      burstbay_slice:
        description: The slice that a server belongs to, and that a client writes to.
        type: str
      burstbay_timeout:
        description: The limit of each wait for the cluster, in seconds.
        type: int
        default: 1800
      burstbay_node:
        description: The host that add_node.yml, replace_node.yml or replace_device.yml works on.
        type: str
