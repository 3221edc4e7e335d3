# Prometheus alerting rules for Shoal. docs/how-to/set-up-alerts.md shows how to load them.
#
# They expect one scrape job per cluster, with a name that starts with "shoal".
groups:
  # Only the leader reports problems. Dropping the instance label keeps an alert firing when the
  # leader changes.
  - name: shoal-problems
    rules:
      - alert: ShoalNoLeader
        expr: max by (job, instance) (shoal_problem{kind="no-leader"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a leader"
      - alert: ShoalNodeDown
        expr: max by (job, object) (shoal_problem{kind="node-down"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.object }} is down"
      - alert: ShoalReplacementDelayed
        expr: max by (job, object) (shoal_problem{kind="replacement-delayed"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Many nodes are silent, and their tasks are not being replaced yet"
      - alert: ShoalQuorumAtRisk
        expr: max by (job, object) (shoal_problem{kind="quorum-at-risk"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "One more failed manager would lose the quorum"
      - alert: ShoalManagerBehind
        expr: max by (job, object) (shoal_problem{kind="manager-behind"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.object }} has not received the latest changes"
      - alert: ShoalUpdatePaused
        expr: max by (job, object) (shoal_problem{kind="update-paused"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The update of {{ $labels.object }} has paused"
      - alert: ShoalCrashLoop
        expr: max by (job, object) (shoal_problem{kind="crash-loop"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.object }} keeps failing"
      - alert: ShoalBelowReplicas
        expr: max by (job, object) (shoal_problem{kind="below-replicas"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Service {{ $labels.object }} has too few tasks running"
      - alert: ShoalUpdateRolledBack
        expr: max by (job, object) (shoal_problem{kind="update-rolled-back"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The update of {{ $labels.object }} was rolled back"
      - alert: ShoalDataHeld
        expr: max by (job, object) (shoal_problem{kind="data-held"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A task of {{ $labels.object }} can't start, because another writer has its data"
      - alert: ShoalDrainBlocked
        expr: max by (job, object) (shoal_problem{kind="drain-blocked"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A drain will stop a task of {{ $labels.object }} that has no other node"
      - alert: ShoalJobFailed
        expr: max by (job, object) (shoal_problem{kind="job-failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.object }} failed"
      - alert: ShoalJobOverdue
        expr: max by (job, object) (shoal_problem{kind="job-overdue"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A scheduled run of job {{ $labels.object }} is overdue"
      - alert: ShoalPortNotListening
        expr: max by (job, object) (shoal_problem{kind="port-not-listening"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.object }} does not listen on a published port"
      - alert: ShoalServiceUnreachable
        expr: max by (job, object) (shoal_problem{kind="service-unreachable"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.object }} cannot be reached through every node"
      - alert: ShoalFloatingIpDown
        expr: max by (job, object) (shoal_problem{kind="floating-ip-down"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node holds the floating IP {{ $labels.object }}"
      - alert: ShoalOverloaded
        expr: max by (job, object) (shoal_problem{kind="overloaded"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.object }} is overloaded at its maximum number of replicas"
      - alert: ShoalRequestsFailing
        expr: max by (job, object) (shoal_problem{kind="requests-failing"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "HTTP requests to service {{ $labels.object }} keep failing"
      - alert: ShoalDiskNearlyFull
        expr: max by (job, object) (shoal_problem{kind="disk-nearly-full"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.object }} is nearly full"
      - alert: ShoalNodeUnhealthy
        expr: max by (job, object) (shoal_problem{kind="node-unhealthy"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.object }} reports a problem"
      - alert: ShoalVolumeUnavailable
        expr: max by (job, object) (shoal_problem{kind="volume-unavailable"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.object }} is unavailable, and won't fail over automatically"
      - alert: ShoalWritesLost
        expr: max by (job, object) (shoal_problem{kind="writes-lost"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Volume {{ $labels.object }} has lost writes"
      - alert: ShoalStandbyStale
        expr: max by (job, object) (shoal_problem{kind="standby-stale"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.object }} could not fail over now"
      - alert: ShoalBackupFailed
        expr: max by (job, object) (shoal_problem{kind="backup-failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.object }} failed"
      - alert: ShoalBackupOverdue
        expr: max by (job, object) (shoal_problem{kind="backup-overdue"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.object }} is overdue"
      - alert: ShoalBackupAtRisk
        expr: max by (job, object) (shoal_problem{kind="backup-at-risk"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The backups of {{ $labels.object }} miss its data, or are on the same disk"
      - alert: ShoalTiedToNode
        expr: max by (job, object) (shoal_problem{kind="tied-to-node"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A host directory keeps {{ $labels.object }} from failing over"
      - alert: ShoalFirewallBypassed
        expr: max by (job, object) (shoal_problem{kind="firewall-bypassed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A published port bypasses the firewall of {{ $labels.object }}"
      - alert: ShoalRehearsal
        expr: max by (job, object) (shoal_problem{kind="rehearsal"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The cluster is a rehearsal, so its backups, jobs and alerts are off"
      - alert: ShoalCertificateExpiring
        expr: max by (job, object) (shoal_problem{kind="certificate-expiring"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.object }} expires soon"
      - alert: ShoalCertificateFailed
        expr: max by (job, object) (shoal_problem{kind="certificate-failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.object }} cannot be issued or renewed"
      - alert: ShoalSetAside
        expr: max by (job, object) (shoal_problem{kind="set-aside"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "An internal error affects {{ $labels.object }}"
      - alert: ShoalSecretUnavailable
        expr: max by (job, object) (shoal_problem{kind="secret-unavailable"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A secret driver is missing or failing for {{ $labels.object }}"
      - alert: ShoalTagCheckFailed
        expr: max by (job, object) (shoal_problem{kind="tag-check-failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The image tag of {{ $labels.object }} cannot be checked"
      - alert: ShoalTokenExpiring
        expr: max by (job, object) (shoal_problem{kind="token-expiring"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The API token {{ $labels.object }} expires soon or has just expired"
      - alert: ShoalSignInFailing
        expr: max by (job, object) (shoal_problem{kind="sign-in-failing"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The sign-in provider {{ $labels.object }} cannot be reached"
      - alert: ShoalExpiryOverdue
        expr: max by (job, object) (shoal_problem{kind="expiry-overdue"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The stack {{ $labels.object }} has expired but has not been removed"
      - alert: ShoalSyncFailed
        expr: max by (job, object) (shoal_problem{kind="sync-failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The stack {{ $labels.object }} is not in sync with its Git repository"
      - alert: ShoalDeployFailed
        expr: max by (job, object) (shoal_problem{kind="deploy-failed"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The deploy of stack {{ $labels.object }} has stopped or was rolled back"
      - alert: ShoalUnknownTasks
        expr: max by (job, object) (shoal_problem{kind="unknown-tasks"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Nodes run tasks that the managers have no record of"
      - alert: ShoalImportUnfinished
        expr: max by (job, object) (shoal_problem{kind="import-unfinished"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The import of {{ $labels.object }} from Swarm is not finished"
      - alert: ShoalMaintenanceUnfinished
        expr: max by (job, object) (shoal_problem{kind="maintenance-unfinished"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A rolling upgrade or reboot has stopped before it was complete"
      - alert: ShoalAlertUndelivered
        expr: max by (job, object) (shoal_problem{kind="alert-undelivered"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The webhook of alert {{ $labels.object }} accepts no messages"

  - name: shoal-nodes
    rules:
      - alert: ShoalNodeSilent
        expr: up{job=~"shoal.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
      - alert: ShoalLeaderSilent
        expr: count by (job) (up{job=~"shoal.*"}) unless count by (job) (swarm_manager_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No manager of {{ $labels.job }} reports that it leads"
      - alert: ShoalClearText
        expr: increase(shoal_encryption_clear_text_packets_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped unencrypted packets for an encrypted network"
      - alert: ShoalForeignPackets
        expr: increase(shoal_encryption_foreign_packets_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped packets from a node outside the network"
      - alert: ShoalNoHandshake
        expr: |
          time() - shoal_tunnel_peer_last_handshake_timestamp_seconds > 300
            and on (instance, peer_id, generation) shoal_tunnel_peer_in_use == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No tunnel from {{ $labels.instance }} to {{ $labels.peer }}"
      - alert: ShoalTunnelDown
        expr: shoal_tunnel_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "WireGuard is down on {{ $labels.instance }}"
