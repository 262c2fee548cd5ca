# promtool test rules rules.test.yml
rule_files:
  - rules.yml

evaluation_interval: 1m

tests:
  - name: a healthy cluster has no alerts
    interval: 1m
    input_series:
      - series: up{job="pontoon", instance="a"}
        values: 1x30
      - series: up{job="pontoon", instance="b"}
        values: 0x30
      - series: pontoon_group_connected{job="pontoon", instance="a", group="catalog"}
        values: 1x30
      - series: pontoon_group_connected{job="pontoon", instance="b", group="catalog"}
        values: 0x30
      - series: pontoon_group_failure_tolerance{job="pontoon", instance="a", group="catalog"}
        values: 1x30
      - series: pontoon_group_failure_tolerance{job="pontoon", instance="b", group="catalog"}
        values: -1x30
      - series: pontoon_group_voters{job="pontoon", instance="a", group="catalog"}
        values: 3x30
      # A cluster of one node.
      - series: pontoon_group_failure_tolerance{job="pontoon-dev", instance="d", group="catalog"}
        values: 0x30
      - series: pontoon_group_voters{job="pontoon-dev", instance="d", group="catalog"}
        values: 1x30
      - series: pontoon_calls_total{job="pontoon", instance="a"}
        values: 0+1000x30
      - series: pontoon_call_faults_total{job="pontoon", instance="a", fault="draining", blame="cluster"}
        values: 0+5x30
      - series: pontoon_call_faults_total{job="pontoon", instance="a", fault="invalid_credential", blame="client"}
        values: 0+500x30
      # Served in turn: nobody waits for long.
      - series: pontoon_version_waiting{job="pontoon", instance="a", function_id="f", function_version_id="v"}
        values: 3x30
      - series: pontoon_version_slots_free{job="pontoon", instance="a", function_id="f", function_version_id="v"}
        values: 0 1 0 2 0 1 0 1 0 3 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1
      - series: pontoon_certificate_expiry_seconds{job="pontoon", instance="a", certificate="node"}
        values: 2000000x30
      - series: pontoon_disk_free_bytes{job="pontoon", instance="a"}
        values: 50x30
      - series: pontoon_disk_size_bytes{job="pontoon", instance="a"}
        values: 100x30
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 29m

  - name: no node responds
    interval: 1m
    input_series:
      - series: up{job="pontoon", instance="a"}
        values: 0x5
      - series: up{job="pontoon", instance="b"}
        values: 0x5
    alert_rule_test:
      - alertname: PontoonDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: page, job: pontoon }
            exp_annotations:
              summary: No node of pontoon responds.
              runbook: docs/alerts.md#pontoondown

  - name: one of two clusters loses all its pods, and gets a new one
    interval: 1m
    input_series:
      - series: up{job="pontoon-prod", instance="a"}
        values: 1 1 stale
      - series: up{job="pontoon-prod", instance="b"}
        values: _x60 1x5
      - series: up{job="pontoon-test", instance="c"}
        values: 1x65
    alert_rule_test:
      - alertname: PontoonDown
        eval_time: 2m
        exp_alerts: []
      - alertname: PontoonDown
        eval_time: 59m
        exp_alerts:
          - exp_labels: { severity: page, job: pontoon-prod }
            exp_annotations:
              summary: No node of pontoon-prod responds.
              runbook: docs/alerts.md#pontoondown
      - alertname: PontoonDown
        eval_time: 61m
        exp_alerts: []

  - name: Prometheus has never found a pod
    interval: 1m
    input_series:
      - series: up{job="sidecars-prod", instance="a"}
        values: 1x5
    alert_rule_test:
      - alertname: PontoonDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: No node of any cluster responds.
              runbook: docs/alerts.md#pontoondown

  - name: a group has lost its quorum
    interval: 1m
    input_series:
      - series: pontoon_group_connected{job="pontoon", instance="a", group="us-east"}
        values: 1 0x5
      - series: pontoon_group_connected{job="pontoon", instance="b", group="us-east"}
        values: 0x6
    alert_rule_test:
      - alertname: PontoonGroupWithoutQuorum
        eval_time: 1m
        exp_alerts: []
      - alertname: PontoonGroupWithoutQuorum
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, job: pontoon, group: us-east }
            exp_annotations:
              summary: Group us-east of pontoon has no quorum.
              runbook: docs/alerts.md#pontoongroupwithoutquorum

  - name: two nodes need a detour
    interval: 1m
    input_series:
      - series: pontoon_node_detour{job="pontoon", instance="a", node="b", via="c", error="timed out"}
        values: 1x10
      - series: pontoon_node_detour{job="pontoon", instance="a", node="c"}
        values: 0x10
    alert_rule_test:
      - alertname: PontoonDetour
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket, job: pontoon, instance: a, node: b, via: c, error: timed out }
            exp_annotations:
              summary: "Node a of pontoon reaches b only through c: timed out"
              runbook: docs/alerts.md#pontoondetour

  - name: calls fail because of the cluster
    interval: 1m
    input_series:
      - series: pontoon_calls_total{job="pontoon", instance="a"}
        values: 0+1000x20
      - series: pontoon_call_faults_total{job="pontoon", instance="a", fault="directory_unavailable", blame="cluster"}
        values: 0+20x20
    alert_rule_test:
      - alertname: PontoonCallsFail
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: page, job: pontoon }
            exp_annotations:
              summary: More than 1 % of the calls to pontoon fail because of the cluster.
              runbook: docs/alerts.md#pontooncallsfail

  - name: a node is gone, and the group that it voted in is at its limit
    interval: 1m
    input_series:
      - series: pontoon_node_reachable{job="pontoon", instance="a", node="a", region="us-east"}
        values: 1x20
      - series: pontoon_node_reachable{job="pontoon", instance="b", node="a", region="us-east"}
        values: 1x20
      - series: pontoon_node_reachable{job="pontoon", instance="a", node="c", region="us-east"}
        values: 0x20
      - series: pontoon_node_reachable{job="pontoon", instance="b", node="c", region="us-east"}
        values: 0x20
      # It lives, and is cut off.
      - series: pontoon_node_reachable{job="pontoon", instance="c", node="c", region="us-east"}
        values: 1x20
      - series: pontoon_node_reachable{job="pontoon", instance="c", node="a", region="us-east"}
        values: 0x20
      - series: pontoon_group_failure_tolerance{job="pontoon", instance="a", group="us-east"}
        values: 0x20
      - series: pontoon_group_voters{job="pontoon", instance="a", group="us-east"}
        values: 3x20
    alert_rule_test:
      - alertname: PontoonNodeSilent
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: ticket, job: pontoon, node: c }
            exp_annotations:
              summary: Node c of pontoon does not respond to the others.
              runbook: docs/alerts.md#pontoonnodesilent
      - alertname: PontoonNoLossOutlived
        eval_time: 9m
        exp_alerts: []
      - alertname: PontoonNoLossOutlived
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: ticket, job: pontoon, group: us-east }
            exp_annotations:
              summary: Group us-east of pontoon has no fault tolerance left.
              runbook: docs/alerts.md#pontoonnolossoutlived

  - name: callers wait, and nothing is free
    interval: 1m
    input_series:
      - series: pontoon_version_waiting{job="pontoon", instance="a", function_id="f", function_version_id="v"}
        values: 7x20
      - series: pontoon_version_slots_free{job="pontoon", instance="a", function_id="f", function_version_id="v"}
        values: 0x20
    alert_rule_test:
      - alertname: PontoonCallersWait
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: ticket, job: pontoon, function_id: f, function_version_id: v }
            exp_annotations:
              summary: 7 calls wait for version v, which has no free slot.
              runbook: docs/alerts.md#pontooncallerswait

  - name: a certificate ends, and a disk fills
    interval: 1m
    input_series:
      - series: up{job="pontoon", instance="a"}
        values: 1x20
      - series: pontoon_certificate_expiry_seconds{job="pontoon", instance="a", certificate="node"}
        values: 864000x20
      - series: pontoon_certificate_expiry_seconds{job="pontoon", instance="b", certificate="node"}
        values: 7200x20
      - series: pontoon_disk_free_bytes{job="pontoon", instance="a"}
        values: 10x20
      - series: pontoon_disk_free_bytes{job="pontoon", instance="b"}
        values: 4x20
      - series: pontoon_disk_size_bytes{job="pontoon", instance="a"}
        values: 100x20
      - series: pontoon_disk_size_bytes{job="pontoon", instance="b"}
        values: 100x20
    promql_expr_test:
      - expr: count by (alertname, severity, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="PontoonCertificateExpires", severity="ticket", instance="a"}', value: 1 }
          - { labels: '{alertname="PontoonCertificateExpires", severity="ticket", instance="b"}', value: 1 }
          - { labels: '{alertname="PontoonCertificateExpires", severity="page", instance="b"}', value: 1 }
          - { labels: '{alertname="PontoonDiskFills", severity="ticket", instance="a"}', value: 1 }
          - { labels: '{alertname="PontoonDiskFills", severity="ticket", instance="b"}', value: 1 }
          - { labels: '{alertname="PontoonDiskFills", severity="page", instance="b"}', value: 1 }

  - name: only the function whose calls fail without a worker pages
    interval: 15s
    input_series:
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", instance="a", function="llm", function_id="1", status="unavailable"}
        values: 0+5x20
      # Overloaded, with a worker that another node reports.
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", instance="a", function="busy", function_id="2", status="unavailable"}
        values: 0+5x20
      - series: pontoon_function_workers_ready{job="pontoon", tenant="acme", instance="b", function="busy", function_id="2"}
        values: 1x20
      # One failed call.
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", instance="a", function="once", function_id="3", status="unavailable"}
        values: 0x6 1x14
    alert_rule_test:
      - alertname: PontoonFunctionDown
        eval_time: 1m
      - alertname: PontoonFunctionDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, job: pontoon, tenant: acme, function: llm, function_id: "1"}
            exp_annotations:
              summary: Function llm of tenant acme has no ready worker, and its calls fail.
              runbook: docs/alerts.md#pontoonfunctiondown

  - name: a function pages if nearly all of its calls fail although it has workers
    interval: 15s
    input_series:
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="llm", function_id="1", status="worker_error"}
        values: 0+50x60
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="llm", function_id="1", status="ok"}
        values: 0+1x60
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="half", function_id="2", status="worker_error"}
        values: 0+5x60
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="half", function_id="2", status="ok"}
        values: 0+5x60
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="once", function_id="3", status="worker_error"}
        values: 0x6 1x54
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="resets", function_id="4", status="unavailable"}
        values: 0+5x60
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="down", function_id="5", status="unavailable"}
        values: 0+5x60
      - series: pontoon_function_workers_ready{job="pontoon", tenant="acme", function="llm", function_id="1"}
        values: 1x60
      - series: pontoon_function_workers_ready{job="pontoon", tenant="acme", function="half", function_id="2"}
        values: 1x60
      - series: pontoon_function_workers_ready{job="pontoon", tenant="acme", function="once", function_id="3"}
        values: 1x60
      - series: pontoon_function_workers_ready{job="pontoon", tenant="acme", function="resets", function_id="4"}
        values: 1x60
      - series: pontoon_function_workers_ready{job="pontoon", tenant="acme", function="down", function_id="5"}
        values: 0x60
    alert_rule_test:
      - alertname: PontoonFunctionFails
        eval_time: 6m
      - alertname: PontoonFunctionFails
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: page, job: pontoon, tenant: acme, function: llm, function_id: "1"}
            exp_annotations:
              summary: More than 90 % of the calls to function llm of tenant acme fail.
              runbook: docs/alerts.md#pontoonfunctionfails
          - exp_labels: {severity: page, job: pontoon, tenant: acme, function: resets, function_id: "4"}
            exp_annotations:
              summary: More than 90 % of the calls to function resets of tenant acme fail.
              runbook: docs/alerts.md#pontoonfunctionfails

  - name: a model that keeps failing is named within a minute, with the cause, although its function mostly works
    interval: 15s
    input_series:
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="llm", function_id="1", status="ok"}
        values: 0+100x40
      - series: pontoon_function_calls_total{job="pontoon", tenant="acme", function="llm", function_id="1", status="unavailable"}
        values: 0x20 10+10x19
      - series: pontoon_model_calls_total{job="pontoon", tenant="acme", function="llm", function_id="1", model="qwen", status="ok"}
        values: 0+10x20 200x19
      - series: pontoon_model_calls_total{job="pontoon", tenant="acme", function="llm", function_id="1", model="qwen", status="unavailable"}
        values: 0x20 10+10x19
      - series: pontoon_function_failed_calls{job="pontoon", tenant="acme", function="llm", function_id="1", model="qwen", cause="no worker"}
        values: _x20 10+10x19
      - series: pontoon_findings{job="pontoon", kind="no_worker", function_id="1", model="qwen"}
        values: _x20 1x19
    alert_rule_test:
      - alertname: PontoonCallsKeepFailing
        eval_time: 5m
      - alertname: PontoonCallsKeepFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: page, job: pontoon, tenant: acme, function: llm, function_id: "1", model: qwen}
            exp_annotations:
              summary: "Calls to model qwen of function llm of tenant acme keep failing: no worker."
              runbook: docs/alerts.md#pontooncallskeepfailing

  - name: failing calls page only with a finding for their function or model
    interval: 15s
    input_series:
      - series: pontoon_function_calls_total{job="pontoon", function="llm", function_id="1", status="worker_error"}
        values: 0+20x20
      - series: pontoon_model_calls_total{job="pontoon", function="llm", function_id="1", model="small", status="worker_error"}
        values: 0+10x20
      - series: pontoon_model_calls_total{job="pontoon", function="llm", function_id="1", model="large", status="worker_error"}
        values: 0+10x20
      - series: pontoon_findings{job="pontoon", kind="some_failures", function_id="1", model="small"}
        values: 1x20
      - series: pontoon_findings{job="pontoon", kind="failed_calls", function_id="1", model="large"}
        values: _x10 1x10
    promql_expr_test:
      - expr: group by (function, model) (ALERTS{alertname="PontoonCallsKeepFailing"})
        eval_time: 2m
        exp_samples: []
      - expr: group by (function, model) (ALERTS{alertname="PontoonCallsKeepFailing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{function="llm"}', value: 1 }
          - { labels: '{function="llm", model="large"}', value: 1 }

  - name: summaries name the machine, and a lost one is a ticket
    interval: 1m
    input_series:
      - series: pontoon_worker_ejected{job="pontoon", worker="127.0.0.1:8000", worker_id="1", host="cellar"}
        values: 1x20
      - series: pontoon_worker_ejected{job="pontoon", worker="old", worker_id="2"}
        values: 1x20
      - series: pontoon_findings{job="pontoon", kind="lost_machines", severity="warning", subject="attic"}
        values: 1x20
    alert_rule_test:
      - alertname: PontoonWorkerEjected
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: ticket, job: pontoon, worker: "127.0.0.1:8000", worker_id: "1"}
            exp_annotations:
              summary: Worker 127.0.0.1:8000 on cellar is ejected.
              runbook: docs/alerts.md#pontoonworkerejected
          - exp_labels: {severity: ticket, job: pontoon, worker: old, worker_id: "2"}
            exp_annotations:
              summary: Worker old is ejected.
              runbook: docs/alerts.md#pontoonworkerejected
      - alertname: PontoonMachinesLost
        eval_time: 4m
      - alertname: PontoonMachinesLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket, job: pontoon}
            exp_annotations:
              summary: "Machines of pontoon have left without a drain: attic."
              runbook: docs/alerts.md#pontoonmachineslost

  - name: a stall needs 15 minutes and three calls, and an ejection 15 minutes
    interval: 1m
    input_series:
      - series: up{job="pontoon", instance="a"}
        values: 1x20
      - series: pontoon_worker_stalled_seconds{job="pontoon", worker="hung", worker_id="1"}
        values: 0+60x20
      - series: pontoon_worker_stalled_calls{job="pontoon", worker="hung", worker_id="1"}
        values: 3x20
      - series: pontoon_worker_stalled_seconds{job="pontoon", worker="slow", worker_id="2"}
        values: 0+60x20
      - series: pontoon_worker_stalled_calls{job="pontoon", worker="slow", worker_id="2"}
        values: 2x20
      - series: pontoon_worker_ejected{job="pontoon", worker="broken", worker_id="3"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, worker) (ALERTS{alertstate="firing"})
        eval_time: 14m
      - expr: count by (alertname, worker) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="PontoonWorkerStalled", worker="hung"}', value: 1 }
          - { labels: '{alertname="PontoonWorkerEjected", worker="broken"}', value: 1 }
