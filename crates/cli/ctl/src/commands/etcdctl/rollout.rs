//! `member prepare-rollout`, which the Helm chart runs before it changes the StatefulSet.
//!
//! The command observes the cluster, performs the step that [`plan`] chooses, and repeats both. It needs no
//! access to Kubernetes: a pod's metrics port reports whether the pod is ready, without TLS or a login. An
//! upgrade that changes the certificates or the password is therefore checked like any other.

mod plan;

use std::time::{Duration, SystemTime};

use api::etcdserverpb::{Member, MemberListRequest, MemberRemoveRequest};
use futures_util::future::join_all;
use go_compat::flags::{Flag, Kind};
use tokio::time::{Instant, sleep};

use self::plan::{Pod, RefusalReason, Step, View, WaitReason};
use crate::base::client::{Client, Settings, web};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::flags::{flag, text};
use crate::base::output::line;
use crate::connection::connected::connect;

pub(super) const HELP: &str = r#"Prepares a change of the StatefulSet that runs the members. The Helm chart runs this command before
each upgrade and rollback.

The command waits for a rollout that is under way, and removes the members beyond --replicas. It fails if
the change would take the quorum because a pod is not ready. A cluster that does not run has no quorum to
lose, so the command then fails only if members have to be removed. The variable CAIRN_PREVIOUS_REPLICAS
gives their number before the change."#;

pub(super) static FLAGS: [Flag; 4] = [
    flag("replicas", Kind::Uint32, "0", "number of pods after the change"),
    text("domain", "domain of the pods' DNS names, which is the name of their headless Service"),
    flag("metrics-port", Kind::Uint32, "2381", "port at which the pods serve /readyz and /metrics over HTTP"),
    flag(
        "ready-after",
        Kind::Duration,
        "0s",
        "time after its start by which Kubernetes counts a pod as ready",
    ),
];

/// How long the plan must keep choosing the same wait or refusal before the command treats it as final. This
/// is longer than an election.
const CONFIRMATION: Duration = Duration::from_secs(10);
/// The time after which the command gives up. It is shorter than Helm's default timeout of five minutes.
const LIMIT: Duration = Duration::from_secs(240);
const POLL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The StatefulSet after the change.
struct StatefulSet {
    name: String,
    domain: String,
    replicas: usize,
    metrics_port: u64,
    ready_after: Duration,
}

pub(super) async fn prepare(mut call: Call) -> Result<(), Failure> {
    let set = StatefulSet::of(&call)?;
    let previous = std::env::var("CAIRN_PREVIOUS_REPLICAS").ok().and_then(|text| text.parse().ok());
    // Invalid settings do not fail the command, since the pending change may be the one that creates their
    // Secrets.
    let settings = call.settings().await.map(|(settings, _)| Settings { report: |_| {}, ..settings });
    let began = Instant::now();
    // The current step, and since when the plan has chosen it.
    let mut lasting = (None, began);
    loop {
        let listed = match &settings {
            Ok(settings) => list(settings, call.timeout()).await,
            Err(failure) => Err(failure.clone()),
        };
        let members = listed.as_ref().ok().map(|(_, members)| set.ordinals(members));
        let highest = members.iter().flatten().fold(set.replicas, |highest, (at, _)| highest.max(*at));
        let view = View {
            replicas: set.replicas,
            previous,
            members: members.as_ref().map(|members| members.iter().map(|(at, _)| *at).collect()),
            pods: join_all((0..=highest).map(|at| set.probe(at))).await,
        };
        let step = view.step();
        let mut cause = listed.as_ref().err().and_then(|failure| failure.message.clone()).unwrap_or_default();
        if lasting.0 != Some(step) {
            lasting = (Some(step), Instant::now());
            line(&set.describe(step, &view, &cause))?;
        }
        let lasted = lasting.1.elapsed();
        match step {
            Step::Proceed => return Ok(()),
            Step::Wait(WaitReason::NoPodReady) if lasted >= CONFIRMATION => return Ok(()),
            // The wait for a new pod is limited, because the clock of its node may be ahead, which makes it
            // look new for too long.
            Step::Wait(WaitReason::JustStarted(_)) if lasted >= set.ready_after + CONFIRMATION => {
                return Ok(());
            }
            Step::Remove(at) => {
                let member = members.iter().flatten().find(|(ordinal, _)| *ordinal == at);
                if let (Ok((client, _)), Some(&(_, id))) = (&listed, member) {
                    match client.call(MemberRemoveRequest { id }, Some(Instant::now() + call.timeout())).await
                    {
                        Ok(_) => continue,
                        // The removal may have succeeded despite the error, because the response is lost if
                        // it has to come from the removed member. So the error is only recorded, and the next
                        // iteration checks the member list.
                        Err(error) => cause = error.to_string(),
                    }
                }
            }
            Step::Wait(_) | Step::Refuse(_) => {}
        }
        // The command fails only once a refusal has lasted for `ready_after` plus `CONFIRMATION`, because a
        // pod that an earlier rollout is replacing becomes ready again within that time.
        let is_refused = matches!(step, Step::Refuse(_)) && lasted >= set.ready_after + CONFIRMATION;
        if is_refused || began.elapsed() >= LIMIT {
            return Err(Failure::new(ERROR, set.refusal(step, &view, &cause)));
        }
        sleep(POLL).await;
    }
}

/// A client for the cluster, and its members.
async fn list(settings: &Settings, timeout: Duration) -> Result<(Client, Vec<Member>), Failure> {
    let client = connect(settings).await?;
    let until = Some(Instant::now() + timeout);
    let members = client.call(MemberListRequest { linearizable: true }, until).await?.members;
    Ok((client, members))
}

impl StatefulSet {
    fn of(call: &Call) -> Result<StatefulSet, Failure> {
        let [name] = &call.args[..] else { return Err(Failure::args("pass the name of the StatefulSet")) };
        let replicas = usize::try_from(call.flags.uint("replicas")).unwrap_or_default();
        let domain = call.flags.text("domain").to_owned();
        if !(1..=255).contains(&replicas) || domain.is_empty() {
            return Err(Failure::args("pass --domain, and --replicas with a number from 1 to 255"));
        }
        Ok(StatefulSet {
            name: name.clone(),
            domain,
            replicas,
            metrics_port: call.flags.uint("metrics-port"),
            ready_after: call.flags.duration("ready-after"),
        })
    }

    /// The ordinals and IDs of the members that are pods of this StatefulSet. The ordinal is parsed from the
    /// peer URL, because a member that has never started has no name.
    fn ordinals(&self, members: &[Member]) -> Vec<(usize, u64)> {
        let ordinal = |url: &String| {
            let (host, _port) = url.split_once("://")?.1.rsplit_once(':')?;
            let (pod, _) = host.split_once('.').filter(|(_, domain)| *domain == self.domain)?;
            pod.strip_prefix(&self.name)?.strip_prefix('-')?.parse::<u8>().ok().map(usize::from)
        };
        members.iter().filter_map(|one| Some((one.peer_ur_ls.iter().find_map(ordinal)?, one.id))).collect()
    }

    /// Finds the state of the pod with the ordinal `at`, through its metrics port.
    async fn probe(&self, at: usize) -> Pod {
        let endpoint = format!("http://{}-{at}.{}:{}", self.name, self.domain, self.metrics_port);
        let settings = Settings { dial_timeout: PROBE_TIMEOUT, ..Settings::default() };
        let get = async |path| web::get(&settings, &settings.tls, &endpoint, path, PROBE_TIMEOUT).await;
        if web::reach(&settings, &endpoint).await.is_err() {
            return Pod::Unreachable;
        }
        if get("/readyz").await.is_err() {
            return Pod::NotReady;
        }
        match get("/metrics").await.ok().as_deref().and_then(age) {
            Some(age) if age < self.ready_after => Pod::JustStarted,
            _ => Pod::Ready,
        }
    }

    fn describe(&self, step: Step, view: &View, cause: &str) -> String {
        let name = &self.name;
        let not_ready = Vec::from_iter(view.not_ready().map(|at| format!("{name}-{at}"))).join(", ");
        match step {
            Step::Proceed => format!("The StatefulSet {name} can be changed."),
            Step::Remove(at) => format!("Removing the member {name}-{at}."),
            Step::Wait(WaitReason::JustStarted(at)) => format!("{name}-{at} has only just started."),
            Step::Wait(WaitReason::NoPodReady) => {
                "No pod is ready, so there is no quorum to lose.".to_owned()
            }
            Step::Refuse(RefusalReason::Restart(at)) => {
                format!("A restart of {name}-{at} would take the quorum. Not ready: {not_ready}.")
            }
            Step::Refuse(RefusalReason::TooFewStay) => {
                format!("The members that stay would have no quorum. Not ready: {not_ready}.")
            }
            Step::Refuse(RefusalReason::NoMemberList) => {
                format!("Members have to be removed, but the cluster cannot be read: {cause}.")
            }
            Step::Refuse(RefusalReason::NoProbes) => {
                format!("The cluster runs, but no pod accepts a connection at port {}.", self.metrics_port)
            }
        }
    }

    fn refusal(&self, step: Step, view: &View, cause: &str) -> String {
        let advice = match step {
            Step::Refuse(RefusalReason::Restart(_) | RefusalReason::TooFewStay) => {
                "Repeat the change when these pods are ready. If they need the change, follow \"Mend a broken \
                 pod\" in docs/kubernetes.md."
            }
            Step::Refuse(RefusalReason::NoMemberList) => {
                "Change the number of members while the cluster runs, and in another upgrade than its TLS \
                 settings or password."
            }
            Step::Refuse(RefusalReason::NoProbes) => {
                "Allow the pods of Jobs to reach that port. To change the port, check that all pods are ready, \
                 and skip the hooks."
            }
            Step::Remove(_) => &format!("That has failed: {cause}."),
            Step::Proceed | Step::Wait(_) => "Repeat the change when the pods have stopped restarting.",
        };
        format!(
            "the StatefulSet {} must not be changed. {} {advice}\nHelm leaves a refused rollback pending. To clear it, \
             see \"Upgrade\" in docs/kubernetes.md.",
            self.name,
            self.describe(step, view, cause)
        )
    }
}

/// How long ago the process with these metrics started.
fn age(metrics: &str) -> Option<Duration> {
    let value = metrics.lines().find_map(|line| line.strip_prefix("process_start_time_seconds "))?;
    let start = Duration::try_from_secs_f64(value.parse().ok()?).ok()?;
    Some(SystemTime::UNIX_EPOCH.elapsed().ok()?.saturating_sub(start))
}

#[cfg(test)]
#[test]
fn only_pods_of_the_statefulset_have_an_ordinal() {
    let set = StatefulSet {
        name: "db".to_owned(),
        domain: "db-headless.n".to_owned(),
        replicas: 3,
        metrics_port: 2381,
        ready_after: Duration::ZERO,
    };
    let hosts =
        ["db-4.db-headless.n", "db-4.db-headless.other", "db-2-4.db-headless.n", "db-12.db-headless.n"];
    let member =
        |(id, host)| Member { id, peer_ur_ls: vec![format!("https://{host}:2380")], ..Member::default() };
    assert_eq!(set.ordinals(&Vec::from_iter((1..).zip(hosts).map(member))), [(4, 1), (12, 4)]);
}
