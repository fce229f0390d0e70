{{/* A node has room for one member, so the objects have fixed names. */}}
{{- define "phalanx.labels" -}}
app.kubernetes.io/name: phalanx
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{/* The sections of the configuration file, as JSON. */}}
{{- define "phalanx.sections" -}}
{{- $own := dict "member" (dict "state_dir" "/var/lib/phalanx") }}
{{- $_ := set $own "cluster" (dict "key_file" "/etc/phalanx-secret/cluster.key" "hash_seed_file" "/etc/phalanx-secret/hash-seed") }}
{{- $_ := set $own "forwarder" (dict "bypass_firewall" true) }}
{{- if .Values.podMonitor.enabled }}
{{- $_ := set $own "admin" (dict "health_listen" "0.0.0.0:7981") }}
{{- end }}
{{- mergeOverwrite $own (deepCopy .Values.config) | toJson }}
{{- end }}

{{/* The fields of one section. These JSON values are TOML too, whereas toToml would write numbers as fractions. */}}
{{- define "phalanx.fields" -}}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "phalanx.file" -}}
{{- range $name, $fields := include "phalanx.sections" . | fromJson }}
{{- if $fields }}
[{{ $name }}]
{{- include "phalanx.fields" $fields }}
{{ end }}
{{- end }}
{{- range $index, $pool := .Values.pools }}
{{- if and $index (not $pool.name) }}
{{- fail (printf "pools[%d] has no name: only the first pool may lack one" $index) }}
{{- end }}
[[kubernetes.pool]]
{{- include "phalanx.fields" (mergeOverwrite (dict "name" "default") (omit $pool "bgp")) }}
{{- with $pool.bgp }}
[kubernetes.pool.bgp]
{{- include "phalanx.fields" . }}
{{- end }}
{{ end }}
{{- with .Values.bgp }}
[bgp]
{{- include "phalanx.fields" (omit . "peers") }}
{{ range .peers }}
[[bgp.peer]]
{{- include "phalanx.fields" (omit . "password_secret") }}
{{- with .password_secret }}
password_file = "/etc/phalanx-bgp/{{ . }}"
{{- end }}
{{ end }}
{{- end }}
{{ .Values.extraConfig }}
{{- end }}

{{/* The names of the Secrets with BGP passwords, separated by spaces. */}}
{{- define "phalanx.bgpSecrets" -}}
{{- $names := list }}
{{- range (.Values.bgp | default dict).peers }}
{{- $names = append $names .password_secret }}
{{- end }}
{{- compact $names | uniq | sortAlpha | join " " }}
{{- end }}

{{/* A digest of the settings that a reload does not apply. */}}
{{- define "phalanx.restartDigest" -}}
{{- $sections := include "phalanx.sections" . | fromJson }}
{{- $_ := set $sections "member" (omit $sections.member "weight" "advertise") }}
{{- $_ := set $sections "forwarder" (omit ($sections.forwarder | default dict) "syn_flood_rate") }}
{{- $_ := set $sections "kubernetes" (omit $sections.kubernetes "ignore_exclusion_label") }}
{{- with .Values.bgp }}
{{- $peers := list }}
{{- range .peers }}
{{- $peers = append $peers (omit . "communities" "local_pref" "med" "prepend") }}
{{- end }}
{{- $_ := set $sections "bgp" (set (omit . "communities" "local_pref" "med" "prepend") "peers" $peers) }}
{{- end }}
{{- toJson $sections | sha256sum }}
{{- end }}

{{- define "phalanx.adminPort" -}}
{{- dig "admin" "listen" ":7980" (include "phalanx.sections" . | fromJson) | splitList ":" | last }}
{{- end }}

{{- define "phalanx.metricsPort" -}}
{{- (include "phalanx.sections" . | fromJson).admin.health_listen | splitList ":" | last }}
{{- end }}
