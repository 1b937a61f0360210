//! `diff`: which keys differ between two revisions.

use api::cairnpb::{DiffRequest, Difference};
use go_compat::quote;
use kubernetes::Show;

use crate::base::command::Call;
use crate::base::failure::Failure;
use crate::base::human;
use crate::base::output::{Json, Printer};
use crate::connection::cluster::Cluster;
use crate::connection::differences::is_same;
use crate::connection::link::DataProblem;
use crate::reading::point_in_time::{self, RevisionFlag};
use crate::reading::scope::Scope;

pub(super) async fn diff(mut call: Call) -> Result<(), Failure> {
    let Some(mut scope) = Scope::of(&call)? else {
        return Err(Failure::args(
            "diff needs exactly one prefix, or --tenant, --namespace or --kind; the prefix \"\" means all \
             keys",
        ));
    };
    if call.flags.text("from").is_empty() {
        return Err(Failure::args("diff needs --from with a revision or a time"));
    }
    let cluster = Cluster::connect(&mut call).await?;
    let is_json = cluster.output.is_json("diff")?;
    scope.resolve(&call, &cluster).await?;
    // This only warns about a namespace or kind that no object has.
    scope.check_names(&cluster).await;
    let (key, range_end) = scope.range();
    let revision_flag = |flag| RevisionFlag { flag, text: call.flags.text(flag) };
    let from_revision = revision_flag("from").revision(&cluster).await?;
    let to_revision =
        if revision_flag("to").text.is_empty() { 0 } else { revision_flag("to").revision(&cluster).await? };
    let request = DiffRequest { key, range_end, from_revision, to_revision, keys_only: false };
    let out = &mut Printer::new();
    let mut json = is_json.then(|| Json::of("cairnpb.Difference"));
    let has_values = call.flags.is_set("values");
    let objects = objects(&call);
    point_in_time::differences(&cluster, request, |part| {
        for difference in part.iter().filter(|difference| scope.has(difference)) {
            if let Some(json) = &mut json {
                json.write(difference, &mut out.buffer);
                out.end_line();
            } else if print_key(difference, out) && has_values {
                print_values(difference, objects, out);
            }
        }
        out.flush()
    })
    .await?;
    // The difference between two past revisions is the same on every undamaged member that has them, so it
    // needs no quorum. That holds only if `--to` is a revision number other than 0: revision 0 means the
    // current one, and a time could resolve differently on a stale member. In all other cases, `finish` fails
    // the command if the member's data may be stale or corrupt.
    let is_fixed = to_revision != 0 && call.flags.text("to").parse::<i64>().is_ok();
    if is_fixed && cluster.link().data_problem() == Some(DataProblem::NoQuorum) {
        Ok(())
    } else {
        cluster.finish()
    }
}

/// Prints the line of a key. Returns false, and prints nothing, if only the key's revisions differ.
fn print_key(Difference { before, after }: &Difference, out: &mut Printer) -> bool {
    let (sign, pair) = match (before, after) {
        (Some(before), Some(after)) if is_same(before, after) => return false,
        (Some(_), Some(after)) => ("~ ", after),
        (None, Some(after)) => ("+ ", after),
        (Some(before), None) => ("- ", before),
        (None, None) => return false,
    };
    human::print_key(&pair.key, out.text(sign)).end_line();
    true
}

fn print_values(Difference { before, after }: &Difference, objects: Option<Show>, out: &mut Printer) {
    if let (Some(before), Some(after)) = (before, after)
        && before.lease != after.lease
    {
        let [old, new] = [before.lease, after.lease]
            .map(|lease| if lease == 0 { "no lease".to_owned() } else { format!("lease {lease:016x}") });
        writeln!(out, "    - ({old})\n    + ({new})");
        if before.value == after.value {
            return;
        }
    }
    let [old, new] = [before, after].map(|side| side.as_ref().map_or(&[][..], |pair| &pair.value));
    if let Some(lines) = indented_diff(old, new, objects) {
        return out.text(&lines).end_record();
    }
    for (sign, side) in [("    - ", before), ("    + ", after)] {
        if let Some(pair) = side {
            out.text(sign).text(&one_line(&pair.value, objects)).end_line();
        }
    }
}

/// How Kubernetes objects are to be shown; none for `--raw`.
fn objects(call: &Call) -> Option<Show> {
    let show = Show { secrets: call.flags.is_set("show-secrets"), managed_fields: false };
    (!call.flags.is_set("raw")).then_some(show)
}

/// The indented line diff of two versions of a Kubernetes object. An empty value means that the key did not
/// exist.
pub(super) fn object_diff(before: &[u8], after: &[u8], call: &Call) -> Option<String> {
    indented_diff(before, after, objects(call))
}

fn indented_diff(before: &[u8], after: &[u8], objects: Option<Show>) -> Option<String> {
    let lines =
        kubernetes::diff(before, after, objects?).filter(|_| !before.is_empty() || !after.is_empty())?;
    Some(lines.lines().map(|line| format!("    {line}\n")).collect())
}

/// Formats a value on one line. Without `--raw`, a Kubernetes object gets only a placeholder, because its
/// bytes can contain secrets.
pub(super) fn value(value: &[u8], call: &Call) -> String {
    one_line(value, objects(call))
}

fn one_line(value: &[u8], objects: Option<Show>) -> String {
    let is_object = objects.is_some_and(|show| kubernetes::render(value, show).is_some());
    if is_object { "(Kubernetes object)".to_owned() } else { quote(value) }
}
