---
argument_specs:
  main:
    short_description: Adds the cluster to Prometheus and Grafana on the hosts of burstbay_monitoring
    description: The collection applies the defaults below.
    options:
      burstbay_prometheus_config:
        description: The configuration of Prometheus. The role keeps its own files in C(burstbay) beside it.
        type: str
        default: /etc/prometheus/prometheus.yml
      burstbay_prometheus_edit:
        description: Whether the role adds the scrape job and the rule file to that configuration.
        type: bool
        default: true
      burstbay_prometheus_package:
        description: The package to install if that configuration does not exist.
        type: str
        default: prometheus
      burstbay_prometheus_service:
        description: The unit of Prometheus.
        type: str
        default: prometheus.service
      burstbay_prometheus_user:
        description: The name or number of the user that may read the token of the metrics. The default is the user of that unit.
        type: str
      burstbay_prometheus_url:
        description: The address at which Grafana reaches Prometheus.
        type: str
        default: http://localhost:9090
      burstbay_scrape_interval:
        description: Seconds between two scrapes.
        type: int
        default: 15
      burstbay_grafana_provisioning:
        description: Grafana's provisioning directory. The role skips Grafana if it does not exist.
        type: str
        default: /etc/grafana/provisioning
