# Scrapes the pods of kubernetes.yaml. Prometheus must be allowed to list and watch pods, and needs a zmesh token: see
# docs/operating/install.md. Paths are relative to this file.
rule_files: [alerts.yml]
scrape_configs:
  # The alert rules select this name.
  - job_name: zmesh
    scrape_interval: 15s
    authorization: {credentials_file: prometheus.token}
    kubernetes_sd_configs:
      - role: pod
        selectors: [{role: pod, label: app=zmesh}]
    relabel_configs:
      - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: http, action: keep}
      # Unlike its address, a pod's name survives its replacement.
      - {source_labels: [__meta_kubernetes_pod_name], target_label: instance}
      - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
