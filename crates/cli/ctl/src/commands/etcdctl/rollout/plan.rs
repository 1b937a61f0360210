//! Decides whether a change of the StatefulSet keeps the quorum.
//!
//! A pod or member is *surplus* if its ordinal is at least the new number of pods. Kubernetes deletes surplus
//! pods at once. It then replaces the others from the highest ordinal down, and waits until each is ready.
//! With `podManagementPolicy: Parallel`, it ignores lower pods that are not ready, and it never consults the
//! disruption budget. So when it stops a pod, all higher pods are ready, and the lower ones are as they were
//! before the change. The quorum is most at risk during the restart of the highest ready pod.
//!
//! A broken pod above all ready ones therefore does not block the change. A failed upgrade leaves such a pod,
//! since the rollout begins at the highest ordinal.

/// What a pod's metrics port reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pod {
    Unreachable,
    NotReady,
    /// The member is ready, but Kubernetes may not count the pod as ready yet. Once it does, a rollout that
    /// is under way stops the next pod.
    JustStarted,
    Ready,
}

/// The cluster before the change. Pods and members are identified by their ordinals.
#[derive(Debug)]
pub(super) struct View {
    /// The number of pods after the change: the StatefulSet's `replicas`, which are unrelated to Cairn's
    /// replicas.
    pub(super) replicas: usize,
    /// The number of members before the change, as the running Helm release has recorded it.
    pub(super) previous: Option<usize>,
    /// The ordinals of the members; `None` if the member list could not be read.
    pub(super) members: Option<Vec<usize>>,
    /// The state of each pod, by ordinal. Includes every member, every pod that stays, and the first surplus
    /// pod.
    pub(super) pods: Vec<Pod>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Proceed,
    /// Removes the member with this ordinal.
    Remove(usize),
    /// Wait for the state to change. If it does not, the change may proceed anyway.
    Wait(WaitReason),
    /// The change is unsafe now, and is refused unless the state improves.
    Refuse(RefusalReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// No pod is ready, as before the first installation, while the cluster is paused, or before a restore.
    NoPodReady,
    /// This pod has just started, so an earlier rollout may still be under way.
    JustStarted(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalReason {
    /// The restart of this pod would cost the quorum.
    Restart(usize),
    /// Too few of the pods that stay are ready.
    TooFewStay,
    /// The cluster has surplus members, but the member list cannot be read, so they cannot be removed.
    NoMemberList,
    /// The cluster has a quorum, but the state of its pods is unknown.
    NoProbes,
}

impl View {
    /// Chooses the next step. Every reason for a refusal is found before the first member is removed.
    pub(super) fn step(&self) -> Step {
        let (staying_pods, surplus_pods) = self.pods.split_at(self.replicas);
        let surplus = self.members.iter().flatten().copied().filter(|at| *at >= self.replicas);
        // `next` is the surplus member to remove next. Members that are down are removed first, since that
        // raises the number of failures that the cluster tolerates.
        let next = surplus.max_by_key(|at| (!self.is_ready(*at), *at));
        let is_reachable = |pods: &[Pod]| pods.iter().any(|pod| *pod != Pod::Unreachable);
        let has_shrunk =
            self.previous.is_some_and(|previous| previous > self.replicas) || is_reachable(surplus_pods);
        match self.members {
            None if has_shrunk => return Step::Refuse(RefusalReason::NoMemberList),
            Some(_) if !is_reachable(&self.pods) => return Step::Refuse(RefusalReason::NoProbes),
            _ => {}
        }

        let quorum = self.replicas / 2 + 1;
        if next.is_some() && self.replicas - self.not_ready().count() < quorum {
            return Step::Refuse(RefusalReason::TooFewStay);
        }
        let Some(highest) = (0..self.replicas).rfind(|at| self.is_ready(*at)) else {
            return Step::Wait(WaitReason::NoPodReady);
        };
        // `spare` is the number of members that may be down. It is 0 for one or two members: such a cluster
        // loses its quorum during any restart, so a restart is no reason to refuse its change.
        let spare = self.replicas - quorum;
        if spare > 0 && self.not_ready().filter(|at| *at < highest).count() >= spare {
            return Step::Refuse(RefusalReason::Restart(highest));
        }
        match (next, staying_pods.iter().position(|pod| *pod == Pod::JustStarted)) {
            (Some(at), _) => Step::Remove(at),
            (None, Some(at)) if spare > 0 => Step::Wait(WaitReason::JustStarted(at)),
            (None, _) => Step::Proceed,
        }
    }

    /// The pods that stay, and are not ready.
    pub(super) fn not_ready(&self) -> impl Iterator<Item = usize> {
        (0..self.replicas).filter(|at| !self.is_ready(*at))
    }

    fn is_ready(&self, at: usize) -> bool {
        matches!(self.pods.get(at), Some(Pod::Ready | Pod::JustStarted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A model of a cluster and of Kubernetes' controller. Both fields are sets of ordinals, as bits.
    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Cluster {
        members: u8,
        running: u8,
    }

    fn first(count: usize) -> u8 {
        (1 << count) - 1
    }

    impl Cluster {
        fn has_quorum(self) -> bool {
            (self.members & self.running).count_ones() > self.members.count_ones() / 2
        }

        fn view(self, previous: usize, replicas: usize) -> View {
            let pod = |at: usize| match self.running >> at & 1 {
                0 => Pod::Unreachable,
                _ if self.has_quorum() && self.members >> at & 1 == 1 => Pod::Ready,
                _ => Pod::NotReady,
            };
            let members = (0..8).filter(|at| self.members >> at & 1 == 1).collect();
            let members = self.has_quorum().then_some(members);
            View { replicas, previous: Some(previous), members, pods: (0..8).map(pod).collect() }
        }

        /// Whether a rollout keeps the quorum, if it mends and admits every pod that it replaces.
        fn survives_rollout(mut self, replicas: usize) -> bool {
            self.running &= first(replicas);
            let mut survives = self.has_quorum();
            for pod in (0..replicas).rev().map(|at| 1 << at) {
                self.running &= !pod;
                survives &= self.has_quorum() || replicas < 3;
                self.running |= pod;
                self.members |= pod;
            }
            survives
        }
    }

    /// Every cluster of up to seven members, with every set of them down, and every new size.
    fn changes() -> impl Iterator<Item = (Cluster, usize, usize)> {
        let sizes = (1..=7).flat_map(|previous| (1..=7).map(move |replicas| (previous, replicas)));
        sizes.flat_map(|(previous, replicas)| {
            let members = first(previous);
            (0..=members).map(move |running| (Cluster { members, running }, previous, replicas))
        })
    }

    #[test]
    fn changes_that_lose_the_quorum_are_refused_before_any_removal() {
        for (before, previous, replicas) in changes().filter(|(cluster, ..)| cluster.has_quorum()) {
            let case = format!("{before:?} to {replicas}");
            let mut cluster = before;
            while let Step::Remove(at) = cluster.view(previous, replicas).step() {
                cluster.members &= !(1 << at);
                assert!(cluster.has_quorum(), "{case}");
            }
            let shrunk = Cluster { members: before.members & first(replicas), ..before };
            if shrunk.survives_rollout(replicas) {
                assert_eq!(
                    (cluster.view(previous, replicas).step(), cluster),
                    (Step::Proceed, shrunk),
                    "{case}"
                );
            } else {
                assert!(matches!(cluster.view(previous, replicas).step(), Step::Refuse(_)), "{case}");
                assert_eq!(cluster, before, "{case}");
            }
        }
    }

    #[test]
    fn a_cluster_without_a_quorum_can_be_changed_but_not_shrunk() {
        for (cluster, previous, replicas) in changes().filter(|(cluster, ..)| !cluster.has_quorum()) {
            let expected = match replicas < previous {
                true => Step::Refuse(RefusalReason::NoMemberList),
                false => Step::Wait(WaitReason::NoPodReady),
            };
            assert_eq!(cluster.view(previous, replicas).step(), expected, "{cluster:?} to {replicas}");
        }
    }

    #[test]
    fn unsafe_changes_are_refused_with_incomplete_observations() {
        use Pod::{JustStarted, Ready, Unreachable};
        let three = Some(vec![0, 1, 2]);
        for (members, pods, expected) in [
            // The change replaces the credentials.
            (None, [Ready, Ready, Ready, Unreachable], Step::Proceed),
            (None, [Unreachable, Ready, Ready, Unreachable], Step::Refuse(RefusalReason::Restart(2))),
            (None, [Ready; 4], Step::Refuse(RefusalReason::NoMemberList)),
            // A network policy admits only clients.
            (three.clone(), [Unreachable; 4], Step::Refuse(RefusalReason::NoProbes)),
            (three, [Ready, JustStarted, Ready, Unreachable], Step::Wait(WaitReason::JustStarted(1))),
            (None, [Unreachable; 4], Step::Wait(WaitReason::NoPodReady)),
        ] {
            let view = View { replicas: 3, previous: None, members, pods: pods.to_vec() };
            assert_eq!(view.step(), expected, "{view:?}");
        }
    }
}
