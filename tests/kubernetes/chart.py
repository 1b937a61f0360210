"""Checks what the Helm chart renders: that every value has an effect, that reused values of the first chart still work, and
that no typo or upgrade loses a protection.

  scripts/test/system exec chart "$(scripts/install/helm 3)"
  scripts/test/system exec chart "$(scripts/install/helm 4)"

The suite `chart-pods` runs its pods as processes, and the suite `kubeadm` under Kubernetes.
"""

import argparse
import functools
import json
import pathlib
import random
import re
import shlex
import shutil
import subprocess
import sys
import tempfile

from tests.common.suite import ROOT

CHART = ROOT / "scripts/kubernetes/cairn"
# A Helm that was built by hand believes in a very old one.
KUBERNETES = "--kube-version=1.31.0"

# Values that change what is rendered most, each with a piece of what has to come of it.
VARIANTS: tuple[tuple[list[str], str], ...] = (
    (["replicaCount=1"], "--cluster-size=1"),
    (["auth.rbac.rootPassword=secret"], "name: cairn-auth"),
    (["auth.certManager.issuerName=ca"], "--peer-cert-allowed-cn=cairn-peer"),
    (["auth.members.existingSecret=ours"], "name: ours"),
    (["auth.members.acceptUnsigned=true"], "$(MEMBERS_SECRET),unsigned"),
    (["auth.client.secureTransport=true", "auth.client.existingSecret=s"], "--cert-file=/certs/client/tls.crt"),
    (["persistentVolumeClaimRetentionPolicy.whenScaled=Delete"], "whenScaled: Retain"),
    (["persistence.enabled=false"], "name: data\n          emptyDir: {}"),
    ([], "{name: tmp, mountPath: /tmp}\n      volumes:\n        - name: tmp\n          emptyDir: {}"),
    (["metrics.podMonitor.enabled=true"], '- "cairn"\n          - "cairn-replica"\n'),
    (["metrics.prometheusRule.enabled=true"], r"cairn_problem{job=\"n/cairn\",name=\"NoLeader\"} == 1"),
    (["keepHistory=6h"], '"name":"ETCD_KEEP_HISTORY","value":"6h"'),
    (["jobs.podLabels.a=1", "service.memberAnnotations.b=2"], '{"labels":{"a":"1"}}'),
    # People give numbers where a text is wanted, and the words of other charts.
    (["auth.rbac.rootPassword=0"], '"etcd-root-password": MA=='),
    (["auth.rbac.rootPassword=p", "auth.rbac.create=true", "auth.rbac.allowNoneAuthentication=false"], "CAIRN_ROOT_"),
    (["auth.peer.existingSecret=p", "auth.peer.enableAuthentication=true"], "--peer-client-cert-auth=true"),
    (["auth.rbac.rootPassword=12345678"], '"etcd-root-password": MTIzNDU2Nzg='),
    (["extraEnvVars[0].name=ETCD_QUOTA_BACKEND_BYTES", "extraEnvVars[0].value=8589934592"], '"value":"8589934592"'),
    (["nodeSelector.disk=true", "podAnnotations.a=1"], '"disk": "true"'),
    (["persistence.storageClass=-"], 'storageClassName: ""'),
    (["image.pullSecrets={a}"], '- {"name":"a"}'),
    (["readinessProbe.enabled=true"], "port: metrics}\n            failureThreshold"),
    # A single member can be drained.
    (["replicaCount=1"], "maxUnavailable: 1"),
    (["replicaCount=5"], "maxUnavailable: 2"),
    (["pdb.maxUnavailable=0"], "maxUnavailable: 0"),
    (["pdb.maxUnavailable=1", "image.registry=r.example", "image.tag=t"], "image: r.example/cairn:t"),
    (["livenessProbe.enabled=true"], "tcpSocket: {port: peer}"),
    (["backup.url=s3://b/p?region=r&endpoint=https://e"], '"--backup-url=s3://b/p?region=r&endpoint=https://e"'),
    (["backup.url=gs://b", "backup.schedule=0 */6 * * *"], '"--backup-schedule=0 */6 * * *"'),
    (["backup.url=gs://b", "backup.retention=5"], '"--backup-retention=5"'),
    (["backup.url=gs://b", "backup.drillSchedule=false"], '"--backup-drill-schedule=off"'),
    (["backup.url=gs://b", "backup.credentialsSecret=c"], 'secretRef: {name: "c"}'),
    (["backup.url=gs://b", "backup.caSecret=c"], "mountPath: /certs/backup"),
    (["backup.url=gs://b", "backup.keySecret=k", "backup.keyNames={b,a}"], "=/backup-keys/b,/backup-keys/a\n"),
    (["backup.url=gs://b", "backup.keySecret=k", "backup.keyNames={none,a}"], "-key-file=none,/backup-keys/a\n"),
    (["backup.url=gs://b", "backup.keyNames={none}"], "- --backup-key-file=none\n"),
    (["keepHistory=0"], '"name":"ETCD_KEEP_HISTORY","value":"0"'),
    (["backup.existingClaim=c"], 'claimName: "c"'),
    (["backup.existingClaim=c", "backup.restoreIfEmpty=true"], "- --restore-if-empty=true\n"),
    (["serviceAccount.name=s"], 'serviceAccountName: "s"'),
    (["readReplicas=2", "replicaCount=1"], "--replica-of=http://cairn-0.cairn-headless.n.svc.cluster.local:2380\n"),
    (["auth.certManager.issuerName=ca", "auth.client.enableAuthentication=true"], "- --trusted-ca-file=/certs/client/"),
    (["readReplicas=2", "auth.certManager.issuerName=ca"], "- cairn-replicas.n.svc\n"),
)
# Values with which backups would silently be missing or lost.
REFUSED = (
    ["backup.url=file:///tmp"],
    ["backup.keySecret=k"],
    ["backup.restoreIfEmpty=true"],
    ["backup.url=gs://b", "backup.existingClaim=c"],
)
# Values that each give one protection, with the value that they depend on.
PROTECTIONS: dict[str, str] = {
    "fullnameOverride=store": "",
    "auth.client.existingSecret=c": "",
    "auth.peer.existingSecret=p": "",
    "auth.peer.commonName=peer": "auth.peer.existingSecret=p",
    "auth.rbac.rootPassword=p": "",
    "backup.url=gs://b": "",
    "backup.keySecret=k": "backup.url=gs://b",
    "backup.retention=all=90d": "backup.url=gs://b",
    "backup.restoreIfEmpty=true": "backup.url=gs://b",
    "keepHistory=6h": "",
}
# `helm template` looks nothing up, so this reads the manifest of the running release instead.
LOOKUP = """{{- define "lookup" -}}
{{- $found := dict -}}
{{- range splitList "\\n---\\n" (.root.Files.Get "running.yaml") -}}
  {{- $object := fromYaml . -}}
  {{- if ne (get $object "kind") $.kind -}}
  {{- else if not $.name }}{{ $found = dict "items" (list $object) -}}
  {{- else if eq $object.metadata.name $.name }}{{ $found = $object -}}
  {{- end -}}
{{- end -}}
{{- toJson $found -}}
{{- end -}}"""
# What turns on the feature that a value belongs to; the first prefix that matches applies.
NEEDS: tuple[tuple[str | tuple[str, ...], tuple[str, ...]], ...] = (
    (("auth.client.secureTransport", "auth.peer.secureTransport", "backup.existingClaim"), ()),
    ("service.replicaAnnotations", ("readReplicas=1",)),
    ("metrics.podMonitor.a", ("metrics.podMonitor.enabled=true",)),
    (("metrics.prometheusRule.a", "metrics.prometheusRule.r"), ("metrics.prometheusRule.enabled=true",)),
    ("auth.rbac.", ("auth.rbac.rootPassword=p",)),
    ("auth.certManager.", ("auth.certManager.issuerName=ca",)),
    (("auth.client.", "auth.peer."), ("auth.client.existingSecret=c", "auth.peer.existingSecret=p")),
    ("backup.", ("backup.url=gs://b", "backup.keySecret=k")),
    (("livenessProbe.p", "livenessProbe.t", "livenessProbe.f"), ("livenessProbe.enabled=true",)),
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("helm", type=pathlib.Path)
    check(parser.parse_args().helm)


def output(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def render(helm: pathlib.Path, *values: str, at: pathlib.Path = CHART) -> str:
    sets = [value if value.startswith("--") else f"--set={value}" for value in values]
    return output(str(helm), "template", "cairn", str(at), "--namespace=n", KUBERNETES, *sets)


def upgrade(helm: pathlib.Path, running: str, *values: str) -> str:
    """Renders an upgrade of the release with the manifest `running`."""
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(CHART, pathlib.Path(folder) / "cairn")
        call = r'lookup "\S+" ("\w+") \.Release\.Namespace (\(.*?\)|""|[$\w.]+)'
        for path in (copy / "templates").iterdir():
            replacement = r'(include "lookup" (dict "root" $ "kind" \1 "name" \2) | fromJson)'
            path.write_text(re.sub(call, replacement, path.read_text()))
        (copy / "templates/_lookup.tpl").write_text(LOOKUP)
        (copy / "running.yaml").write_text(running)
        return render(helm, "--is-upgrade", *values, at=copy)


def refusal(helm: pathlib.Path, running: str, *values: str) -> str:
    try:
        upgrade(helm, running, *values)
    except RuntimeError as error:
        return str(error).partition("\n")[2]
    sys.exit(f"the upgrade with {values} is accepted")


def check(helm: pathlib.Path) -> None:
    output(str(helm), "lint", "--strict", KUBERNETES, str(CHART))
    for values, piece in VARIANTS:
        if piece not in render(helm, *values):
            sys.exit(f"{piece!r} does not come of {values}")
    for values in REFUSED:
        try:
            render(helm, *values)
        except RuntimeError as error:
            if "backup.existingClaim" not in str(error):
                raise
        else:
            sys.exit(f"{values} is accepted")
    with tempfile.TemporaryDirectory() as folder:
        # What `helm upgrade --reuse-values` renders for a release that was installed with the first chart.
        reused = shutil.copytree(CHART, pathlib.Path(folder) / "cairn")
        shutil.copy(CHART.parent / "first-values.yaml", reused / "values.yaml")
        for values, _ in VARIANTS:
            # This default has changed, which `check_client_certificates` covers.
            same = ["auth.client.enableAuthentication=false", *values]
            both = {re.sub(r"cluster-secret: \S+", "", render(helm, *same, at=at)) for at in (CHART, reused)}
            if len(both) > 1:
                sys.exit(f"{values} renders differently with reused values: a default is missing in _helpers.tpl")
    for advice in re.findall(r"`helm upgrade[^`]*--set[^`]*`", (CHART / "templates/NOTES.txt").read_text()):
        if "--reuse-values" not in advice:
            sys.exit(f"{advice} would reset the other values")
    check_client_certificates(helm)
    check_wishes(helm)
    check_protections(helm)
    check_endings(helm)
    check_readiness(helm)
    check_services(helm)
    check_alerts(helm)
    check_links(helm)
    check_jobs(helm)
    check_job_metadata(helm)
    check_hooks(helm)
    check_owners(helm)
    changed = check_every_value(helm)
    print(f"chart: ok, with {len(VARIANTS)} variants and {changed} values", flush=True)


def check_readiness(helm: pathlib.Path) -> None:
    """Only pods that other members have to resolve wait for DNS caches, and a given delay replaces that."""
    for value, expected in (
        ("readReplicas=1", ["35"]),
        ("replicaCount=1", []),
        ("readinessProbe.initialDelaySeconds=0", ["0"]),
    ):
        delays = re.findall(r"initialDelaySeconds: (\d+)", render(helm, value))
        if delays != expected:
            sys.exit(f"pods are ready after {delays} seconds with {value}")


def check_alerts(helm: pathlib.Path) -> None:
    """Every alert has the namespace, and only replicas whose names last are missed."""
    for name, pod in (("cairn", "cairn-replicas-5d9c7b6f4d-x2k8p"), ("c" * 50, "c" * 50 + "-replicax2k8p")):
        manifest = render(helm, "metrics.prometheusRule.enabled=true", f"fullnameOverride={name}")
        (groups,) = re.findall(r"^  groups: (.*)", manifest, re.MULTILINE)
        rules = {rule["alert"]: rule for group in json.loads(groups) for rule in group["rules"]}
        if lacking := [alert for alert, rule in rules.items() if rule["labels"].get("namespace") != "n"]:
            sys.exit(f"{lacking} lack the namespace")
        (ignored,) = re.findall(r'replica!~"(.*?)"}\[1d]', rules["CairnReplicaGone"]["expr"])
        if [one for one in (pod, f"{name}-0", "standby") if re.fullmatch(ignored, one)] != [pod]:
            sys.exit(f"CairnReplicaGone ignores {ignored}")


def check_links(helm: pathlib.Path) -> None:
    """Every alert keeps its anchor, also in a page whose URL looks like the name of a metric."""
    links = re.findall(r'runbook_url: "(.*)(#.*)"', (CHART / "alerts.yml").read_text())
    for page in ("", "https://wiki.invalid/cairn_docs/monitoring.html"):
        manifest = render(helm, "metrics.prometheusRule.enabled=true", f"metrics.prometheusRule.runbookUrl={page}")
        (groups,) = re.findall(r"^  groups: (.*)", manifest, re.MULTILINE)
        found = [rule["annotations"]["runbook_url"] for group in json.loads(groups) for rule in group["rules"]]
        if found != [(page or default) + anchor for default, anchor in links]:
            sys.exit(f"with the page {page!r}, the alerts link to {found}")


def check_services(helm: pathlib.Path) -> None:
    """Both Services for clients have the common annotations, and each overrides them with its own."""
    values = ["annotations.private=true", "memberAnnotations.host=m", "replicaAnnotations.ip=r"]
    values += ["annotations.sticky=true", "memberAnnotations.sticky=false"]
    manifest = render(helm, "readReplicas=1", *(f"service.{value}" for value in values))
    services = re.findall(r"\nkind: Service\nmetadata:\n  name: (\S+)(.*?)\nspec:", manifest, re.DOTALL)
    found = {name: dict(re.findall(r'"(\w+)": "(\w+)"', metadata)) for name, metadata in services}
    expected = {
        "cairn": {"private": "true", "sticky": "false", "host": "m"},
        "cairn-replicas": {"private": "true", "sticky": "true", "ip": "r"},
        "cairn-headless": {},
    }
    if found != expected:
        sys.exit(f"the Services have the annotations {found}")


def check_job_metadata(helm: pathlib.Path) -> None:
    """The pods of Jobs inherit labels and annotations, except those that would select them or add a sidecar."""
    istio = r"podLabels.sidecar\.istio\.io/inject"
    linkerd = r"podAnnotations.linkerd\.io/inject"
    cases: tuple[tuple[list[str], dict[str, dict[str, str]]], ...] = (
        (["podLabels.a=1", "podAnnotations.b=true"], {"labels": {"a": "1"}, "annotations": {"b": "true"}}),
        (["podAnnotations.b=true", "jobs.podAnnotations.b=false"], {"annotations": {"b": "false"}}),
        ([f"{istio}=true", f"{linkerd}=enabled", r"podLabels.app\.kubernetes\.io/name=cairn"], {}),
        ([f"{istio}=false"], {"labels": {"sidecar.istio.io/inject": "false"}}),
        ([f"{linkerd}=disabled", "podLabels=null"], {"annotations": {"linkerd.io/inject": "disabled"}}),
        ([f"jobs.{istio}=true"], {"labels": {"sidecar.istio.io/inject": "true"}}),
    )
    names = set()
    for values, expected in cases:
        manifest = render(helm, "auth.rbac.rootPassword=p", *values)
        pods = re.findall(r"\n  template:\n(?:    metadata: (.*)\n)?    spec:\n +restartPolicy", manifest)
        if [json.loads(pod or "{}") for pod in pods] != 2 * [expected]:
            sys.exit(f"the pods of Jobs get {pods} from {values}")
        names.update(re.findall(r"name: cairn-prepare\S*", manifest))
    if len(names) != len(cases):
        sys.exit("`kubectl apply` would have to change the labels or annotations of a Job's pod")


def check_jobs(helm: pathlib.Path) -> None:
    """A quota that admits the members admits the Jobs too, no argument is secret, and a changed Job is renamed."""
    values = ["resources.requests.cpu=1", "auth.rbac.rootPassword=p"]
    manifests = [render(helm, *values, f"image.tag={tag}") for tag in "ab"]
    jobs = [part for part in manifests[0].split("\n---\n") if "\nkind: Job\n" in part]
    for job in jobs:
        if job.count("resources:") != job.count("image:"):
            sys.exit(f"this Job lacks resources:\n{job}")
        if "$(" in job:
            sys.exit(f"the process list would show a variable of this Job:\n{job}")
    if len(jobs) != 2 or len({re.findall(r"name: cairn-prepare\S*", manifest)[0] for manifest in manifests}) != 2:
        sys.exit("a Job is missing, or `kubectl apply` would have to change one")


def check_hooks(helm: pathlib.Path) -> None:
    """Each upgrade and each rollback runs one Job, also without a lookup. Only the upgrade uses a looked-up size."""
    recorded = '"valueFrom":{"configMapKeyRef":{"key":"replicas","name":"cairn-size","optional":true}}'
    five = render(helm, "replicaCount=5")
    for running, before_upgrade in (
        ("", recorded),
        (render(helm), recorded),
        (five, '"value":"5"'),
        (five.replace("replicas: 5", "replicas: 0"), '"value":"5"'),
    ):
        manifest = upgrade(helm, running, "replicaCount=3")
        jobs = re.findall(r'helm.sh/hook: (\S+).*?"CAIRN_PREVIOUS_REPLICAS",([^\n]*)}', manifest, re.DOTALL)
        found = sorted((hook, size) for hooks, size in jobs for hook in hooks.split(","))
        if found != [("pre-rollback", recorded), ("pre-upgrade", before_upgrade)]:
            sys.exit(f"the hooks are {found}")
    # Argo CD runs the Job before it creates these Secrets.
    values = ["auth.rbac.rootPassword=p", "auth.certManager.issuerName=ca", "--show-only=templates/rollout.yaml"]
    secrets = re.findall(r".*(?:secretKeyRef|secretName).*", render(helm, *values))
    if ['"optional":true' in line for line in secrets] != [True, True]:
        sys.exit(f"the first sync would wait for {secrets}")


def check_owners(helm: pathlib.Path) -> None:
    """Only Helm 4 refuses a scale-down, and only if the server would report a conflict after the hook."""

    def of_container(field: str) -> dict[str, object]:
        return {"f:template": {"f:spec": {"f:containers": {'k:{"name":"cairn"}': {f"f:{field}": {}}}}}}

    is_helm_4 = not output(str(helm), "version", "--short").startswith("v3")
    five = render(helm, "replicaCount=5")
    cases: tuple[tuple[str, dict[str, object], str, bool], ...] = (
        ("Apply", {"f:replicas": {}}, "replicaCount=3", True),
        ("Apply", of_container("args"), "replicaCount=3", True),
        ("Apply", of_container("image"), "replicaCount=3,image.tag=new", True),
        ("Apply", of_container("image"), "replicaCount=3", False),
        ("Apply", {"f:updateStrategy": {}}, "replicaCount=3", False),
        ("Apply", {"f:replicas": {}}, "replicaCount=5", False),
        ("Update", {"f:replicas": {}}, "replicaCount=3", False),
    )
    for operation, fields, values, conflicts in cases:
        entries = [
            {"manager": "helm", "operation": operation, "fieldsV1": {"f:spec": {"f:serviceName": {}}}},
            {"manager": "kubectl", "operation": "Update", "fieldsV1": {"f:spec": fields}},
        ]
        head = "kind: StatefulSet\nmetadata:\n"
        running = five.replace(head, f"{head}  managedFields: {json.dumps(entries)}\n")
        if not (conflicts and is_helm_4):
            upgrade(helm, running, values)
        elif '{"op":"remove","path":"/metadata/managedFields/1"}' not in refusal(helm, running, values):
            sys.exit(f"the refusal of {values} does not release {fields}")


def check_client_certificates(helm: pathlib.Path) -> None:
    """Only `false` admits clients without a certificate, and never in a release that had it when it had no effect."""
    tls = ["auth.certManager.issuerName=ca", "readReplicas=1"]
    value, ca = "auth.client.enableAuthentication=", "--trusted-ca-file=/certs/client/ca.crt"
    required = render(helm, *tls)
    earlier = render(helm, *tls, value + "true").replace(" --client-cert-auth=true", " --client-cert-auth=false")
    for running, values, expected in (
        ("", [], [ca]),
        ("", [value + "true"], [ca, "--client-cert-auth=true"]),
        ("", [value + "false"], []),
        (earlier, [value + "false"], [ca, "--client-cert-auth=false"]),
        (earlier, [value], [ca]),
        (required, [value + "false"], []),
    ):
        flags = re.findall(r"- (--(?:trusted-ca-file|client-cert-auth)\S+)", upgrade(helm, running, *tls, *values))
        if flags != 2 * expected:
            sys.exit(f"members and replicas get {flags} from {values}")


def advised(message: str) -> list[str]:
    """The values with which a refusal says to end the protections."""
    words = shlex.split(" ".join(re.findall(r"(?:To end it,|, or|has stored,) add (.*)", message)))
    return [word.replace("RULES", "5") for word in words if "=" in word]


def check_wishes(helm: pathlib.Path) -> None:
    """A value that asks in vain for a protection fails, as does a misspelled one. The advice of the message works."""
    wishes = [f"auth.{kind}.enableAuthentication=true" for kind in ("client", "peer")]
    wishes += ["auth.rbac.allowNoneAuthentication=false", "auth.rbac.create=true", "auth.token.type=jwt"]
    wishes += ["auth.rbac.rootPassword=", "auth.rbac.existingSecret=", "auth.peer.useAutoTLS=true"]
    wishes += [f"backup.retention=5,{rule},backup.url=gs://b" for rule in ("newest=9", "all=2d", "daily=7,weekly=4")]
    escaped = render(helm, "backup.url=gs://b", r"backup.retention=all=2d\,daily=7")
    if '"--backup-retention=all=2d,daily=7"' not in escaped:
        sys.exit("a retention with escaped commas is not passed on")
    render(helm, "auth.rbac.rootPassword=", "allowRemoval.rootPassword=true")
    render(helm, "auth.peer.useAutoTLS=false", "auth.token.enabled=false")
    chance = random.Random(1)
    for name in chance.sample([name for name in defaults() if name.startswith(("auth.", "backup."))], 10):
        at = chance.choice([at for at in range(name.index("."), len(name)) if name[at] != "."])
        wishes.append(f"{name[:at]}{name[at + 1 :]}={chance.choice(['x', 'true', 'false', '0'])}")
    for wish in wishes:
        try:
            render(helm, wish)
        except RuntimeError as error:
            message = str(error).partition("\n")[2]
            if wish.split("=")[0] not in message:
                raise
            # The release keeps the advised values, so they must not make it ignore a later password.
            render(helm, wish, *advised(message))
            if "CAIRN_ROOT_" not in render(helm, wish, *advised(message), "auth.rbac.rootPassword=p"):
                sys.exit(f"after the advice for {wish}, a password has no effect")
        else:
            sys.exit(f"{wish} is accepted")


def check_protections(helm: pathlib.Path) -> None:
    """Whatever values an upgrade forgets, it fails and names exactly those. With its advice it succeeds, as does the next one."""

    def usable(values: list[str]) -> list[str]:
        return [value for value in values if PROTECTIONS[value] in ("", *values)]

    chance = random.Random(1)
    cases = [(list(PROTECTIONS), [other for other in PROTECTIONS if other != value]) for value in PROTECTIONS]
    for _ in range(10):
        before = usable(chance.sample(list(PROTECTIONS), 7))
        cases.append((before, chance.sample(before, chance.randrange(len(before)))))
    for before, given in cases:
        after, manifest = usable(given), render(helm, *before)
        forgotten = {
            value.split("=")[0] for value in before if value not in after and PROTECTIONS[value] in ("", *after)
        }
        # Earlier charts have no annotations.
        for running in (manifest, re.sub(r"  annotations:\n(    cairn/.*\n)+", "", manifest)):
            upgrade(helm, running, *before)
            message = refusal(helm, running, *after)
            named = {name for value in PROTECTIONS if (name := value.split("=")[0]) in message}
            if named != forgotten or "--reuse-values" not in message:
                sys.exit(f"from {before} to {after}: {message}")
            ended = upgrade(helm, running, *after, *advised(message))
        # Backups always have a retention.
        upgrade(helm, ended, *after, *(value for value in advised(message) if "retention" in value))


def check_endings(helm: pathlib.Path) -> None:
    """Other sources of a setting count, an ending counts once, and the number of members is inherited."""
    variable = ["extraEnvVars[0].name=ETCD_BACKUP_URL", "extraEnvVars[0].valueFrom.secretKeyRef.name=s"]
    for sources in (
        (["backup.url=gs://b"], ["backup.existingClaim=c"], variable),
        (["keepHistory=6h"], ["extraEnvVars[0].name=ETCD_KEEP_HISTORY", "extraEnvVars[0].value=1h"]),
        (["auth.rbac.rootPassword=p"], ["auth.rbac.existingSecret=s"]),
        (["auth.certManager.issuerName=ca"], ["auth.certManager.issuerName=ca", "auth.client.existingSecret=c"]),
    ):
        for source in sources:
            running = render(helm, *source)
            refusal(helm, running)
            for other in sources:
                upgrade(helm, running, *other)
    # Helm leaves a variable alone that `kubectl set env` has added.
    upgrade(helm, render(helm).replace("env:\n", "env:\n            - {name: ETCD_KEEP_HISTORY, value: 6h}\n"))

    allowed = "allowRemoval.backups=true"
    ended = upgrade(helm, render(helm, "backup.url=gs://b"), allowed)
    again = upgrade(helm, ended, allowed, "backup.url=gs://b")
    upgrade(helm, again, *advised(refusal(helm, again, allowed)))
    if "keyNames" not in refusal(helm, "", "backup.url=gs://b", "backup.keyNames={none}", "backup.keySecret=k"):
        sys.exit("a key is ignored after the encryption has ended")

    leftovers = ["backup.keySecret=k", "backup.retention=all=9d", "backup.restoreIfEmpty=true"]
    render(helm, *leftovers, *advised(refusal(helm, "", *leftovers)))
    both = render(helm, "keepHistory=0", "extraEnvVars[0].name=ETCD_KEEP_HISTORY", "extraEnvVars[0].value=1h")
    if re.findall(r'"ETCD_KEEP_HISTORY","value":"(\w+)"', both) != ["0"]:
        sys.exit("keepHistory does not replace its variable")

    five = render(helm, "replicaCount=5")
    for running, values, members in (("", [], 3), (five, [], 5), (five, ["replicaCount=3"], 3)):
        manifest = upgrade(helm, running, *values)
        if f"replicas: {members}\n" not in manifest:
            sys.exit(f"{values} do not give {members} members")


def defaults() -> dict[str, str]:
    """The values of values.yaml, by their paths."""
    path: list[str] = []
    values = {}
    for indentation, key, value in re.findall(r"^( *)(\w+):(.*)$", (CHART / "values.yaml").read_text(), re.MULTILINE):
        path[len(indentation) // 2 :] = [key]
        if value:
            values[".".join(path)] = value.strip()
    return values


def check_every_value(helm: pathlib.Path) -> int:
    """Every value in values.yaml changes what is rendered, once the feature that it belongs to is on."""
    values = defaults() | {"auth.rbac.create": "true"}

    @functools.cache
    def rendered(*values: str) -> str:
        try:
            return re.sub(r"^immutable: true\ndata:\n( +\S+) \S+", r"\1", render(helm, *values), flags=re.MULTILINE)
        except RuntimeError as error:
            # Without a certificate this value has the effect of a refusal.
            if "secureTransport needs" not in str(error):
                raise
            return str(error)

    for name, value in values.items():
        others = {"true": "=false", "false": "=true", "{}": ".a=b", "[]": "[0].name=a"}
        other = others.get(value, "={other}" if value.startswith("[") else ".a=b" if value.startswith("{") else "=7")
        needs = next((needs for prefix, needs in NEEDS if name.startswith(prefix)), ())
        if rendered(*needs) == rendered(*needs, name + other):
            sys.exit(f"{name} has no effect")
    return len(values)
