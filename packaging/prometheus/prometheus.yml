# Scrapes three servers and evaluates the alert rules. Change the targets to your monitoring ports.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # NatsServerDown in alerts.yml needs this name.
  - job_name: nats
    # The rules and the dashboard do not need this. It adds about 25 series, or 5 kB, for each replica of a consumer.
    # params: { consumers: ["true"] }
    static_configs:
      - targets: ["nats-0:8222", "nats-1:8222", "nats-2:8222"]
