//! Compares the settings of members and replicas, for `cairn settings`, the console and the problem
//! `SettingsDiffer`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::cairnpb::setting::Comparison;
use crate::cairnpb::{Setting, SettingValue, SettingsResponse};

/// The settings that decide whether a request succeeds, so that clients notice a member or a replica with
/// another value.
const NOTICED_ON_ALL: [&str; 3] = ["auth-token", "max-request-bytes", "max-txn-ops"];

/// The settings that are compared between members only. A replica ignores some of them. It may have its own
/// values for the rest, because it can serve different clients than the members do.
const NOTICED_ON_MEMBERS: [&str; 8] = [
    "auth-token-ttl",
    "auto-compaction-retention",
    "client-cert-auth",
    "enable-grpc-gateway",
    "grpc-keepalive-min-time",
    "max-concurrent-streams",
    "quota-backend-bytes",
    "watch-progress-notify-interval",
];

/// The settings of one process that clients can notice, each as `name=value`.
pub fn noticed_by_clients(settings: &[Setting], is_replica: bool) -> Vec<String> {
    let is_noticed =
        |name: &str| NOTICED_ON_ALL.contains(&name) || !is_replica && NOTICED_ON_MEMBERS.contains(&name);
    let noticed = settings.iter().filter(|setting| is_noticed(&setting.name));
    noticed
        .filter_map(|setting| Some(format!("{}={}", setting.name, setting.values.first()?.value)))
        .collect()
}

/// Merges the responses of single processes, each with the name of its process, and marks the settings that
/// differ. A process of another release may lack a setting, which is not a difference. `missing` lists the
/// processes that did not respond.
pub fn compare(responses: Vec<(String, SettingsResponse)>, missing: Vec<String>) -> SettingsResponse {
    let mut merged: BTreeMap<String, Setting> = BTreeMap::new();
    let mut processes = Vec::new();
    for (process, response) in responses {
        for mut setting in response.settings {
            // The response of a single process has one value for each setting.
            let Some(SettingValue { value, .. }) = std::mem::take(&mut setting.values).pop() else {
                continue;
            };
            let values = &mut merged.entry(setting.name.clone()).or_insert(setting).values;
            match values.iter_mut().find(|known| known.value == value) {
                Some(known) => known.processes.push(process.clone()),
                None => values.push(SettingValue { value, processes: vec![process.clone()] }),
            }
        }
        processes.push(process);
    }
    for setting in merged.values_mut() {
        setting.values.sort_by_key(|one| Reverse(one.processes.len()));
        // Some settings must have equal values, some must only be set everywhere or nowhere, and the others
        // may differ.
        setting.differs = match setting.comparison() {
            Comparison::Value => setting.values.len() > 1,
            Comparison::Presence => {
                BTreeSet::from_iter(setting.values.iter().map(|one| one.value.is_empty())).len() > 1
            }
            Comparison::None => false,
        };
    }
    SettingsResponse { header: None, settings: merged.into_values().collect(), processes, missing }
}

impl Setting {
    /// Whether every process has the default.
    pub fn is_default(&self) -> bool {
        self.values.iter().all(|one| one.value == self.default_value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_differ_by_their_comparison_and_sort_common_values_first() {
        for (comparison, values, differs, first) in [
            (Comparison::Value, ["1", "1", "1"], false, "m0 m1 m2"),
            (Comparison::Value, ["2", "1", "1"], true, "m1 m2"),
            (Comparison::Presence, ["/a", "/b", "/c"], false, "m0"),
            (Comparison::Presence, ["/a", "", "/c"], true, "m0"),
            (Comparison::None, ["a", "", "c"], false, "m0"),
        ] {
            let response = |(at, value): (usize, &str)| {
                let values = vec![SettingValue { value: value.to_owned(), processes: Vec::new() }];
                let setting = Setting { comparison: comparison.into(), values, ..Setting::default() };
                (format!("m{at}"), SettingsResponse { settings: vec![setting], ..Default::default() })
            };
            let mut responses = Vec::from_iter(values.into_iter().enumerate().map(response));
            responses.push(("without".to_owned(), SettingsResponse::default()));
            let setting = compare(responses, Vec::new()).settings.remove(0);
            assert_eq!(setting.differs, differs, "{values:?}");
            assert_eq!(setting.values[0].processes.join(" "), first, "{values:?}");
        }
    }
}
