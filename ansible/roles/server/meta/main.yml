---
galaxy_info:
  author: The Burstbay contributors
  description: Sets up the hosts of burstbay_servers as one cluster
  license: Apache-2.0 OR MIT
  min_ansible_version: "2.14"
  standalone: false
