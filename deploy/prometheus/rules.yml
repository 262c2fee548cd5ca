# `page`: calls fail, or soon will. `ticket`: it can wait until morning.
# docs/alerts.md has a runbook for each alert.
groups:
  - name: pontoon
    rules:
      # A job without targets, such as a release without pods, has no `up`. It is remembered for a day.
      - alert: PontoonDown
        expr: |
          (count by (job) (count_over_time(up{job=~"pontoon.*"}[1d])) unless sum by (job) (up{job=~"pontoon.*"}) > 0)
            or absent_over_time(up{job=~"pontoon.*"}[1d])
        for: 1m
        labels:
          severity: page
        annotations:
          summary: No node of {{ or $labels.job "any cluster" }} responds.
          runbook: docs/alerts.md#pontoondown

      - alert: PontoonGroupWithoutQuorum
        expr: max by (job, group) (pontoon_group_connected) == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: Group {{ $labels.group }} of {{ $labels.job }} has no quorum.
          runbook: docs/alerts.md#pontoongroupwithoutquorum

      - alert: PontoonCallsFail
        expr: |
          sum by (job) (rate(pontoon_call_faults_total{blame=~"cluster|us"}[5m]))
            > 0.01 * sum by (job) (rate(pontoon_calls_total[5m]))
        for: 5m
        labels:
          severity: page
        annotations:
          summary: More than 1 % of the calls to {{ $labels.job }} fail because of the cluster.
          runbook: docs/alerts.md#pontooncallsfail

      # Calls that only wait, as for a worker that starts on demand, are PontoonCallersWait.
      - alert: PontoonFunctionDown
        expr: |
          sum by (job, tenant, function, function_id) (
            rate(pontoon_function_calls_total{status=~"unavailable|abandoned", function_id!=""}[1m])
          ) > 0
            unless max by (job, tenant, function, function_id) (pontoon_function_workers_ready) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: Function {{ $labels.function }} of tenant {{ $labels.tenant }} has no ready worker, and its calls fail.
          runbook: docs/alerts.md#pontoonfunctiondown

      # A client's own errors say nothing about the workers, so they count neither way. A lost worker connection is `unavailable`.
      - alert: PontoonFunctionFails
        expr: |
          sum by (job, tenant, function, function_id) (
            rate(pontoon_function_calls_total{status=~"worker_error|unavailable", function_id!=""}[5m])
          ) > 0.9 * sum by (job, tenant, function, function_id) (
            rate(pontoon_function_calls_total{status=~"worker_error|unavailable|ok"}[5m])
          )
            and max by (job, tenant, function, function_id) (max_over_time(pontoon_function_workers_ready[5m])) > 0
        for: 6m
        labels:
          severity: page
        annotations:
          summary: More than 90 % of the calls to function {{ $labels.function }} of tenant {{ $labels.tenant }} fail.
          runbook: docs/alerts.md#pontoonfunctionfails

      # The first half is the fast one, and the second is for rare calls. It also needs a finding. The finding of a
      # model counts for its function too.
      - alert: PontoonCallsKeepFailing
        expr: |
          (
            sum by (job, tenant, function, function_id, model) (
              increase({__name__=~"pontoon_function_calls_total|pontoon_model_calls_total", status=~"worker_error|unavailable|abandoned", function_id!=""}[45s])
            ) >= 5 > sum by (job, tenant, function, function_id, model) (
              increase({__name__=~"pontoon_function_calls_total|pontoon_model_calls_total", status=~"ok", function_id!=""}[45s])
            )
              or
            sum by (job, tenant, function, function_id, model) (
              increase({__name__=~"pontoon_function_calls_total|pontoon_model_calls_total", status=~"worker_error|unavailable|abandoned", function_id!=""}[5m])
            ) >= 3 unless sum by (job, tenant, function, function_id, model) (
              increase({__name__=~"pontoon_function_calls_total|pontoon_model_calls_total", status=~"ok", function_id!=""}[5m])
            ) > 0
          )
            and on (job, function_id, model) (
              pontoon_findings{kind=~"failed_calls|no_worker"}
                or max by (job, function_id) (pontoon_findings{kind=~"failed_calls|no_worker"})
            )
        labels:
          severity: page
        annotations:
          summary: >-
            Calls to {{ with $labels.model }}model {{ . }} of {{ end }}function {{ $labels.function }}
            of tenant {{ $labels.tenant }} keep failing
            {{- with printf "pontoon_function_failed_calls{function_id=%q, model=%q}" $labels.function_id $labels.model | query -}}
            : {{ . | first | label "cause" }}{{ end }}.
          runbook: docs/alerts.md#pontooncallskeepfailing

      - alert: PontoonWorkerStalled
        expr: |
          max by (job, worker, worker_id) (pontoon_worker_stalled_seconds) >= 900
            and max by (job, worker, worker_id) (pontoon_worker_stalled_calls) >= 3
        labels:
          severity: page
        annotations:
          summary: >-
            Worker {{ $labels.worker }}
            {{- with printf "pontoon_worker_stalled_seconds{worker_id=%q, host!=''}" $labels.worker_id | query }} on {{ . | first | label "host" }}{{ end }}
            has produced no output for {{ $value | humanizeDuration }}, although calls wait for it.
          runbook: docs/alerts.md#pontoonworkerstalled

      - alert: PontoonWorkerEjected
        expr: max by (job, worker, worker_id) (pontoon_worker_ejected) == 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: >-
            Worker {{ $labels.worker }}
            {{- with printf "pontoon_worker_ejected{worker_id=%q, host!=''}" $labels.worker_id | query }} on {{ . | first | label "host" }}{{ end }}
            is ejected.
          runbook: docs/alerts.md#pontoonworkerejected

      # A machine that only restarts is back before this fires. The finding is a warning for an hour.
      - alert: PontoonMachinesLost
        expr: max by (job) (pontoon_findings{kind="lost_machines", severity="warning"}) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: >-
            Machines of {{ $labels.job }} have left without a drain
            {{- with printf "pontoon_findings{job=%q, kind='lost_machines', severity='warning'}" $labels.job | query -}}
            : {{ . | first | label "subject" }}{{ end }}.
          runbook: docs/alerts.md#pontoonmachineslost

      # A group of one or two voters tolerates no failure by design.
      - alert: PontoonNoLossOutlived
        expr: |
          max by (job, group) (pontoon_group_failure_tolerance) == 0
            and max by (job, group) (pontoon_group_voters) > 2
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: Group {{ $labels.group }} of {{ $labels.job }} has no fault tolerance left.
          runbook: docs/alerts.md#pontoonnolossoutlived

      # Half of the nodes have to agree: a partitioned node reports all others as unreachable.
      - alert: PontoonNodeSilent
        expr: avg by (job, node) (pontoon_node_reachable) <= 0.5
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: Node {{ $labels.node }} of {{ $labels.job }} does not respond to the others.
          runbook: docs/alerts.md#pontoonnodesilent

      - alert: PontoonDetour
        expr: pontoon_node_detour == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "Node {{ $labels.instance }} of {{ $labels.job }} reaches {{ $labels.node }} only through {{ $labels.via }}: {{ $labels.error }}"
          runbook: docs/alerts.md#pontoondetour

      - alert: PontoonCallersWait
        expr: |
          max by (job, function_id, function_version_id) (pontoon_version_waiting) > 0
            and max by (job, function_id, function_version_id) (pontoon_version_slots_free) == 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: |-
            {{ $value }} calls wait for version {{ $labels.function_version_id }}, which has no free slot.
          runbook: docs/alerts.md#pontooncallerswait

      - alert: PontoonCertificateExpires
        expr: pontoon_certificate_expiry_seconds < 14 * 86400
        labels:
          severity: ticket
        annotations:
          summary: |-
            The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/alerts.md#pontooncertificateexpires

      - alert: PontoonCertificateExpires
        expr: pontoon_certificate_expiry_seconds < 86400
        labels:
          severity: page
        annotations:
          summary: |-
            The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/alerts.md#pontooncertificateexpires

      - alert: PontoonDiskFills
        expr: pontoon_disk_free_bytes / pontoon_disk_size_bytes < 0.15
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: |-
            The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left.
          runbook: docs/alerts.md#pontoondiskfills

      - alert: PontoonDiskFills
        expr: pontoon_disk_free_bytes / pontoon_disk_size_bytes < 0.05
        for: 1m
        labels:
          severity: page
        annotations:
          summary: |-
            The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left.
          runbook: docs/alerts.md#pontoondiskfills
