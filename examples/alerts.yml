# Alert rules for Prometheus. docs/reference-failures.md lists the codes.
groups:
  - name: netpipe
    rules:
      # Several hosts may report the same finding, such as an unreachable host.
      - alert: NetpipeProblem
        expr: max by (code, host, subject) (netpipe_findings{severity="problem"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "netpipe: {{ $labels.code }} {{ $labels.subject }}{{ with $labels.host }} on {{ . }}{{ end }}"
          description: Run `netpipe status` for the cause and its remedy.

      - alert: NetpipeWarning
        expr: max by (code, host, subject) (netpipe_findings{severity="warning"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "netpipe: {{ $labels.code }} {{ $labels.subject }}{{ with $labels.host }} on {{ . }}{{ end }}"
          description: Run `netpipe status` for the cause and its remedy.

      # An agent that is down cannot report that. A target that you remove from Prometheus has no `up`.
      - alert: NetpipeMetricsMissing
        expr: last_over_time(netpipe_problems[7d]) and on (job, instance) up unless on (job, instance) netpipe_problems
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "netpipe on {{ $labels.instance }} no longer reports its health"
          description: Check that the host runs, and run `netpipe status` there.
