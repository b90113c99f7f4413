---
galaxy_info:
  author: The Burstbay contributors
  description: Connects an installed Slurm to the buffer
  license: Apache-2.0 OR MIT
  min_ansible_version: "2.14"
  standalone: false
