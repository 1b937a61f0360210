//! `settings`: the flags that are in force on each member and replica.

use api::cairnpb::{Setting, SettingsRequest, SettingsResponse};

use crate::base::command::{Call, Command, Run, group};
use crate::base::failure::Failure;
use crate::base::flags::switch;
use crate::base::human;
use crate::base::output::{self, Format, text};
use crate::base::table::Table;
use crate::connection::broadcast::{self, Responses};
use crate::connection::cluster::Cluster;

const HELP: &str = r#"Shows the flags that are in force on each member and replica, wherever they were
set. Without names, it lists those that differ or do not have their default.

A ! marks a difference. Names, URLs and the flags for a first start are not
compared, and of a path only whether it is set. Passwords, tokens and URLs with
credentials are shown as ***, and are not compared either.

The exit code is 1 if a member does not respond."#;

pub(super) const COMMAND: Command = Command {
    usage: "settings [name...]",
    group: group::CLUSTER,
    short: "Shows the settings of all members and replicas, and their differences",
    long: HELP,
    example: "  cairn settings\n  cairn settings max-txn-ops quota-backend-bytes",
    flags: &[switch("all", "also list the settings that have their default everywhere")],
    run: Some(Run::Client(|call| Box::pin(settings(call)))),
    ..Command::NONE
};

async fn settings(mut call: Call) -> Result<(), Failure> {
    let cluster = Cluster::connect_without_quorum(&mut call).await?;
    let mut processes = cluster.reach_members_and_replicas().await?;
    let Responses { by_name, missing, lacks_member } =
        Responses::of(&cluster, &mut processes, SettingsRequest::default()).await?;
    // Merges the responses into one entry per setting, with the servers that have each value.
    let mut all = api::settings::compare(by_name, missing);
    let names = Vec::from_iter(call.args.iter().map(|name| name.trim_start_matches('-')));
    if let Some(name) = names.iter().find(|name| all.settings.iter().all(|one| one.name != **name)) {
        return Err(Failure::args(format!("{name:?} is not a setting that has an effect; --all lists them")));
    }
    all.settings.retain(|one| match names.is_empty() {
        true => call.flags.is_set("all") || !one.is_default(),
        false => names.contains(&one.name.as_str()),
    });
    all.settings.sort_by_key(|one| !one.differs);
    if cluster.output.format == Format::Simple {
        text(&head(&all))?;
    }
    table(&all).show(&cluster.output, || output::message("cairnpb.SettingsResponse", &all))?;
    broadcast::finish(&all.missing, lacks_member)
}

/// The line above the table, which names the settings that differ.
fn head(all: &SettingsResponse) -> String {
    let differing =
        Vec::from_iter(all.settings.iter().filter(|one| one.differs).map(|one| format!("--{}", one.name)));
    let processes = all.processes.join(", ");
    match differing.is_empty() {
        true => format!("Compared {processes}: no differences.\n\n"),
        false => {
            format!("Compared {processes}: differences in {}.\n\n", human::one_line(&differing.join(", ")))
        }
    }
}

/// A row for each value of each setting.
fn table(all: &SettingsResponse) -> Table {
    let mut table = Table::new(&[" setting", " on", " value"]);
    for Setting { name, default_value, values, differs, .. } in &all.settings {
        for one in values {
            let is_everywhere = one.processes.len() == all.processes.len();
            let value = if one.value.is_empty() { "not set".to_owned() } else { human::one_line(&one.value) };
            table.rows.push(vec![
                human::one_line(name) + if *differs { " !" } else { "" },
                if is_everywhere { "all".to_owned() } else { one.processes.join(", ") },
                value + if one.value == *default_value { " (default)" } else { "" },
            ]);
        }
    }
    table
}
