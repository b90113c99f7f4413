---
galaxy_info:
  author: The Burstbay contributors
  description: Checks the inventory and the hosts, and installs keys and packages
  license: Apache-2.0 OR MIT
  min_ansible_version: "2.14"
  standalone: false
