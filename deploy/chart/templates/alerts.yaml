{{- if .Values.monitoring.enabled -}}
{{- $name := include "flotilla.name" . -}}
{{- $of := printf "{namespace=%q, job=%q}" .Release.Namespace $name -}}
{{- $run := printf "kubectl exec -n %s %s-0 -- /flotilla" .Release.Namespace $name -}}
{{- $pod := "{{ $labels.pod }}" -}}
{{- $cronjob := "{{ $labels.cronjob }}" -}}
{{- $problem := "{{ $labels.name }}" -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labelsWith" (list . $name .Values.monitoring.labels) | nindent 4 }}
spec:
  groups:
    - name: {{ .Release.Namespace }}/{{ $name }}
      rules:
        - alert: FlotillaNoLeader
          # Without the second part, the alert would be silent while all nodes are down.
          expr: (sum(flotilla_raft_is_leader{{ $of }}) or vector(0)) == 0
          for: 1m
          labels: {severity: critical, namespace: {{ .Release.Namespace }}}
          annotations:
            problem: "no_quorum"
            summary: The registry refuses pushes, because it has no leader.
            description: >-
              Bring back a majority of the nodes. `kubectl get pods -n {{ .Release.Namespace }} -o wide` shows which are
              missing, and `{{ $run }} cluster status` shows which ones a node can reach. Pulls work on the nodes that
              are running.
        {{- if gt (int .Values.replicas) 1 }}
        - alert: FlotillaNoFailureTolerated
          # A node without a vote does not make the cluster more tolerant.
          expr: >-
            sum(flotilla_raft_has_quorum{{ $of }})
            <= max(flotilla_raft_members{{ $of }}) - (max(flotilla_raft_members_left{{ $of }}) or vector(0))
            - floor((max(flotilla_raft_voters{{ $of }}) - 1) / 2)
          for: 10m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: If the registry loses one more node, it may refuse pushes.
            description: >-
              Only {{ "{{ $value }}" }} nodes work. `{{ $run }} cluster status` shows which
              ones are missing. If a disk is lost, replace the node: see `flotilla node replace --help`.
        {{- end }}
        - alert: FlotillaDiskNearlyFull
          expr: flotilla_disk_free_bytes{{ $of }} < 4 * flotilla_disk_min_free_bytes{{ $of }}
          for: 5m
          labels: {severity: warning}
          annotations:
            problem: "disk_nearly_full"
            summary: The disk of {{ $pod }} is nearly full.
            description: >-
              {{ "{{ $value | humanize1024 }}" }}B are free. Below `FLOTILLA_MIN_FREE`, which is 512 MiB by default, the node refuses pushes. Enlarge
              the volume, or delete images: `{{ $run }} repository list --sort size` shows the largest repositories, and
              `{{ $run }} gc plan` what will be deleted next.
        - alert: FlotillaStorageLow
          expr: max by (name, pod) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"storage_nearly_full|shared_disk_low"}) > 0
          for: 5m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "{{ $pod }} is running out of room for images: {{ $problem }}."
            description: >-
              Its blobs nearly fill `storage.size`, or its volume shares a disk that is so full that Kubernetes may soon evict
              pods. `{{ $run }} status` says which, and what to do.
        - alert: FlotillaCertificateExpires
          expr: >-
            min by (pod) ({__name__=~"flotilla_(tls|admission)_certificate_ends_timestamp_seconds", {{ trimPrefix "{" $of }})
            - time() < 7 * 24 * 3600
          for: 1h
          labels: {severity: critical, namespace: {{ .Release.Namespace }}}
          annotations:
            problem: "certificate_expiring"
            summary: A certificate of {{ $pod }} expires soon.
            description: >-
              It is valid for another {{ "{{ $value | humanizeDuration }}" }}. `kubectl get certificates -n {{ .Release.Namespace }}`
              shows why cert-manager does not renew it. If you created the Secret yourself, put a new certificate into
              it. If `{{ $run }} status` names the cluster's CA, replace that. The nodes need no restart.
        - alert: FlotillaBlobsMissing
          expr: flotilla_blobs_missing{{ $of }} > 0
          for: 1h
          labels: {severity: warning}
          annotations:
            problem: "copies_missing"
            summary: "{{ $pod }} does not have all of its blobs."
            description: >-
              It has been unable to copy {{ "{{ $value }}" }} blobs from other nodes for an hour, so there are fewer copies
              than there should be. `{{ $run }} cluster status` shows nodes that are unreachable: bring them back. If
              `flotilla_blobs_nowhere` is above 0, no running node has a copy: push these images again.
        - alert: FlotillaPushesRefused
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"disk_full|storage_full|too_few_nodes|audit_failing"}) > 0
          for: 2m
          labels: {severity: critical, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "A node of the registry refuses pushes: {{ $problem }}."
            description: "`{{ $run }} status` says what is wrong, and what to do."
        - alert: FlotillaPodsUnchecked
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"pods_unchecked"}) > 0
          for: 5m
          labels: {severity: critical, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "A node of the registry does not check pods: {{ $problem }}."
            description: "`{{ $run }} status` says what is wrong, and what to do."
        - alert: FlotillaNewCriticalFinding
          expr: max(flotilla_running_scanned_images{{ trimSuffix "}" $of }}, result="new_critical"}) > 0
          for: 5m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            problem: "new_critical_finding"
            summary: An image in use has a new critical vulnerability.
            description: >-
              `{{ $run }} status` names it, and `{{ $run }} running --severity critical` lists the workloads. Update the
              image, or accept the finding with an exception in a policy.
        - alert: FlotillaNodeSick
          expr: max by (member, cause) (flotilla_node_sick{{ $of }}) > 0
          for: 2m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            problem: "node_unfit"
            summary: "The node {{ "{{ $labels.member }}" }} is slow or unfit: {{ "{{ $labels.cause }}" }}."
            description: "The other nodes work around it if they can. `{{ $run }} status` says what is wrong, and what to do."
        - alert: FlotillaNodesNotSpread
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"nodes_not_spread|pod_pending"}) > 0
          for: 15m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "The registry may not survive the loss of one worker node or zone: {{ $problem }}."
            description: "`{{ $run }} status` names the place that holds a majority, or the pod that cannot be scheduled."
        - alert: FlotillaDegraded
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"node_away|disk_lost|move_waiting|node_behind|copies_unchecked|pushes_in_one_zone|surplus_node_needed"}) > 0
          for: 15m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "The registry has less redundancy than it should: {{ $problem }}."
            description: "`{{ $run }} status` says what is wrong, and what to do."
        - alert: FlotillaNeedsAttention
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"damage_found|disk_failing|files_vanished|disk_slow|link_slow|upstream_failing|upstream_limiting|hook_failing|hook_gap|follow_behind|follow_stopped|logins_refused|client_over_share|robot_expiring|secret_reused|attestation_expiring|scanner_stopped|scanner_behind|policy_unenforced|exception_ending|exception_unused|root_outdated|certificate_name|quota_nearly_full|documents_nearly_full|document_ineffective|file_unusable|registry_empty|restoring|restore_stalled|restore_incomplete|rehearsal|documents_refused|document_differs|setting_ineffective|running_images_unprotected|running_images_unknown|cluster_silent|failover_slow|pod_cut_off|name_outdated|clock_differs|deletions_paused|time_ahead|secrets_differ|settings_differ|zones_waiting|panicked|task_failing"}) > 0
          for: 15m
          labels: {severity: warning, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "The registry has a problem: {{ $problem }}."
            description: "`{{ $run }} status` says what is wrong, and what to do."
        - alert: FlotillaUpgradeWaiting
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"document_waiting|upgrade_waiting"}) > 0
          for: 3d
          labels: {severity: info, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "An upgrade of the registry is not complete: {{ $problem }}."
            description: "`{{ $run }} status` says what is wrong, and what to do."
        - alert: FlotillaRestartFreesSpace
          expr: max by (name) (flotilla_problems{{ trimSuffix "}" $of }}, name=~"state_oversized"}) > 0
          for: 1d
          labels: {severity: info, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: "A restart of a node would free disk space: {{ $problem }}."
            description: "`{{ $run }} status` says which node, and how much."
        {{- if or .Values.backup.enabled .Values.backup.verifySchedule }}
        {{- $job := printf "{namespace=%q, cronjob=~%q}" .Release.Namespace (printf "%s-(backup|verify)" $name) }}
        - alert: FlotillaBackupFailing
          # From kube-state-metrics. The second part also covers a backup that has never succeeded.
          expr: >-
            kube_cronjob_status_last_schedule_time{{ $job }} unless
            kube_cronjob_status_last_schedule_time{{ $job }} <= kube_cronjob_status_last_successful_time{{ $job }}
          for: 6h
          labels: {severity: warning}
          annotations:
            summary: The last backup of the registry, or the last check of its archive, did not succeed.
            description: >-
              `kubectl logs -n {{ .Release.Namespace }} -l app.kubernetes.io/name={{ $cronjob }} --all-containers`
              says why. Run it again with `kubectl create job -n {{ .Release.Namespace }} --from=cronjob/{{ $cronjob }} again`.
        {{- end }}
        {{- if include "flotilla.hasWebhooks" . }}
        - alert: FlotillaAdmissionFailing
          expr: sum by (pod) (rate(flotilla_admission_requests_total{{ trimSuffix "}" $of }}, decision="failed"}[5m])) > 0
          for: 5m
          labels: {severity: critical, namespace: {{ .Release.Namespace }}}
          annotations:
            summary: The admission webhook on {{ $pod }} cannot decide, and denies pods.
            description: >-
              `kubectl logs -n {{ .Release.Namespace }} {{ $pod }}` says why. To let all pods through in the meantime, run
              `kubectl delete validatingwebhookconfiguration {{ $name }}`, and `helm upgrade` to install it again.
        {{- end }}
{{- end }}
