# Collects the metrics of `resilient-run --metrics 9400`, for the dashboard in grafana.json.
scrape_configs:
  - job_name: resilient
    scrape_interval: 15s
    # Without this, Prometheus renames the label "job", which has the id of the training job.
    honor_labels: true
    static_configs:
      - targets: ["localhost:9400"] # one for each node
