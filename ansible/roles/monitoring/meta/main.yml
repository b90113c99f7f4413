---
galaxy_info:
  author: The Burstbay contributors
  description: Adds the cluster to Prometheus and Grafana on the hosts of burstbay_monitoring
  license: Apache-2.0 OR MIT
  min_ansible_version: "2.14"
  standalone: false
