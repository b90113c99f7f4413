---
galaxy_info:
  author: The Burstbay contributors
  description: The tasks of the playbook accept
  license: Apache-2.0 OR MIT
  min_ansible_version: "2.14"
  standalone: false
