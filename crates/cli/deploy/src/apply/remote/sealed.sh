# shellcheck shell=sh disable=SC2154
# Reports the settings and files of a machine without their secrets, since sudo may record all output. `sealed.rs` reads the report.
tab=$(printf '\t') cr=$(printf '\r') separator=$(printf '\037') nl='
'

# A line with the name of a fact, and the output of a command in Base64.
fact() { printf '%s ' "$1"; shift; { "$@" 2> /dev/null || :; } | base64 -w0; echo; }

# NAME VALUE. No other value is printed.
is_harmless() {
  case $1 in ETCD_DATA_DIR | ETCD_WAL_DIR | ETCD_LISTEN_*_URLS | ETCD_INITIAL_CLUSTER_STATE | ETCD_FORCE_NEW_CLUSTER) return ;; esac
  case $2 in *[@?]*) return 1 ;; /etc/cairn/*) return ;; esac
  case $1=$2 in ETCD_BACKUP_URL=file://* | ETCD_BACKUP_KEY_FILE=/* | ETCD_BACKUP_KEY_FILE=none* | ETCD_AUTH_TOKEN=jwt,*) ;; *) return 1 ;; esac
}

# KEY
begin_report() {
  key=$1 report=$work/report count=0
  rm -rf "$report"
  mkdir -p "$report/sealed" "$report/settings"
}

# NAME ... The digest of cairn.env leaves out these variables.
end_report() {
  digest=$(cd "$report/settings" && rm -f -- "$@" && { cat -- * 2> /dev/null || :; } | sha256sum)
  printf %s "$key${digest%% *}" > "$report/sealed/settings"
  (cd "$report/sealed" && sha256sum -- *) > "$report/digests"
  for part in digests names harmless; do fact $part cat "$report/$part"; done
}

# FILE ...
seal_files() {
  for file; do
    [ -f "$file" ] || continue
    digest=$(sha256sum < "$file") || continue
    printf %s "$key${digest%% *}" > "$report/sealed/content.$count"
    printf '%s\0' "${file##*/}" >> "$report/names"
    count=$((count + 1))
  done
}

# SOURCE NAME VALUE
seal_variable() {
  case $2 in '' | [0-9]* | *[!A-Za-z0-9_]*) return ;; esac
  printf '%s%s=%s\0' "$key" "$2" "$3" > "$report/sealed/$1.$2"
  [ "$1" != file ] || printf '%s=%s\0' "$2" "$3" > "$report/settings/$2"
  ! is_harmless "$2" "$3" || printf '%s=%s\0' "$2" "$3" >> "$report/harmless"
  [ "$2" = ETCD_CLUSTER_SECRET ] || return 0
  # A rotation compares the secrets of a list one by one.
  rm -f "$report/sealed/$1.$2".*
  number=1000
  printf '%s\n' "$3" | tr , '\n' | while read -r item; do
    number=$((number + 1))
    printf '%s%s=%s\0' "$key" "$2" "$item" > "$report/sealed/$1.$2.$number"
  done
}

# SOURCE FILE, which is read by systemd's rules, as in `env_file.rs`.
seal_settings() {
  rest=$(cat "$2" 2> /dev/null || :; echo .)
  rest=${rest%.}
  while [ -n "$rest" ]; do
    row=${rest%%["$nl$cr"]*}
    rest=${rest#"${row%%[!" $tab"]*}"}
    case ${rest%%["$nl$cr"]*} in
      [!\#\;]*=* | =*)
        name=${rest%%=*} rest=${rest#*=}
        read_value
        seal_variable "$1" "${name%"${name##*[!" $tab"]}"}" "$value" ;;
      *) row=${rest%%["$nl$cr"]*}; rest=${rest#"$row"}; rest=${rest#?} ;;
    esac
  done
}

# Moves a value from `rest` to `value`. Quotes count only until the first bare character, and blanks at the end do not.
read_value() {
  value='' quote='' is_bare='' blanks=''
  while read_token; do
    case $quote:$token in
      ":$nl" | ":$cr") break ;;
      ': ' | ":$tab") blanks=$blanks${is_bare:+$token}; continue ;;
      ":'" | ':"') [ -n "$is_bare" ] || { quote=$token; continue; } ;;
      "':'" | '":"') quote=''; continue ;;
      ":\\" | "\":\\")
        read_token || :
        case $quote:$token in ":$nl" | "\":$nl" | '":') token='' ;; :* | '":'[\"\\\`\$]*) ;; *) token=\\$token ;; esac ;;
    esac
    value=$value$blanks$token blanks=''
    [ -n "$quote" ] || is_bare=yes
  done
}

# Moves one special character, or a run of others, from `rest` to `token`.
read_token() {
  for token in "$nl" ' ' "$tab" "$cr" \\ \' \"; do
    case $rest in "$token"*) rest=${rest#?}; return ;; esac
  done
  token=${rest%%["$nl $tab$cr"\\\'\"]*}
  rest=${rest#"$token"}
  [ -n "$token" ]
}

# TEXT. `systemctl show` separates the variables by spaces, and quotes those that have special characters.
seal_unit() {
  rest="$1 " pair='' quote=''
  while read_token; do
    case $quote:$token in
      ':"') quote=$token ;;
      '":"') quote='' ;;
      ":\\" | "\":\\") read_token || :; pair=$pair$token ;;
      ': ') seal_variable before "${pair%%=*}" "${pair#*=}"; pair='' ;;
      *) pair=$pair$token ;;
    esac
  done
}

# FILE with the environment of a process.
seal_process() {
  rest=$({ tr '\0' "$separator" < "$1"; } 2> /dev/null) || :
  while [ -n "$rest" ]; do
    pair=${rest%%"$separator"*}
    rest=${rest#"$pair"}
    rest=${rest#?}
    case $pair in *=*) seal_variable process "${pair%%=*}" "${pair#*=}" ;; esac
  done
}
