#![allow(clippy::unwrap_used)]

use linearizability::search::SearchError;

use crate::edn::{Value, string};
use crate::findings::Findings;
use crate::{
    HistoryVerdict, JOURNAL, MEMBERS, SECOND, Tally, Traffic, Workload, check_jepsen_history, check_run,
    history, members, verdict,
};

/// A history from operations such as `read nil > 1 @7`, which returned 1 with the revision 7. `?` is an
/// unknown outcome, and `!` a failure. Each begins half a second after the last. One that starts with `~`
/// lasts until the end.
fn edn(script: &str) -> String {
    let mut lines = Vec::new();
    for (process, operation) in (0..).zip(script.split("; ")) {
        let (request, response) = operation.trim_start_matches('~').split_once(" > ").unwrap();
        let (function, input) = request.split_once(' ').unwrap();
        let (kind, output) = match response {
            "?" => ("info", input.to_owned()),
            "!" => ("fail", input.to_owned()),
            "ok" => ("ok", input.to_owned()),
            output => ("ok", output.replace('@', ":revision ")),
        };
        let begun = process * SECOND / 2;
        let ended = begun + if operation.starts_with('~') { 100 * SECOND } else { 1 };
        lines.push((begun, format!(":type :invoke, :process {process}, :f :{function}, :value {input}")));
        lines.push((ended, format!(":type :{kind}, :process {process}, :f :{function}, :value {output}")));
    }
    lines.sort();
    lines
        .iter()
        .enumerate()
        .map(|(at, (time, rest))| format!("{{:index {at}, :time {time}, {rest}}}\n"))
        .collect()
}

fn rules(findings: &Findings) -> String {
    findings.all.iter().map(|finding| finding.rule).collect::<Vec<_>>().join(" ")
}

/// Each line of `cases` continues `start`, and ends with the rules that it breaks.
fn expect(workload: Workload, start: &str, cases: &str) {
    for case in cases.lines() {
        let (script, expected) = case.split_once('|').unwrap();
        let text = edn(&format!("{start}; {}", script.trim()));
        let mut findings = Findings::default();
        verdict::check(workload, &history::parse(&text).unwrap(), &mut Tally::default(), &mut findings)
            .unwrap();
        assert_eq!(rules(&findings), expected.trim(), "{case}: {:#?}", findings.all);
    }
}

#[test]
fn a_register_read_must_return_the_last_written_value() {
    let cases = "read nil > 1; cas [1 2] > ok; write nil > ok; read nil > nil |
        ~write 2 > ok; read nil > 1; read nil > 2 |
        write 2 > ?; write 3 > ok; read nil > 3; read nil > 2 |
        write 2 > ?; cas [2 3] > ?; read nil > 3 |
        write nil > ?; write nil > ?; read nil > nil; write 2 > ok; read nil > nil |
        write nil > ?; read nil > nil; write 2 > ok; read nil > nil | not-linearizable
        write 2 > ok; read nil > 1 | stale-read
        read nil > nil | stale-read
        ~write 2 > ok; read nil > 2; read nil > 1 | stale-read
        write 2 > !; read nil > 2 | phantom
        ~cas [1 2] > ok; ~cas [1 3] > ok | not-linearizable";
    expect(Workload::Registers, "write 1 > ok", cases);
}

#[test]
fn transactions_are_strictly_serializable() {
    let cases = "txn [[:r 0 [1]] [:append 0 2] [:r 0 [1 2]] [:r 1 nil]] > ok |
        txn [[:r 0 nil] [:append 0 2]] > ?; txn [[:r 0 [1]]] > ok; txn [[:r 0 [1 2]]] > ok |
        txn [[:r 3 nil] [:append :x 1] [:append -3 1]] > ok; txn [[:r 0 [1]] [:r :x [1]]] > ok |
        ~txn [[:append 0 2]] > ok; txn [[:append 0 3]] > ok; txn [[:r 0 [1 3 2]]] > ok |
        txn [[:append 0 2]] > ok; txn [[:append 0 3]] > ok; txn [[:r 0 [1 3 2]]] > ok | not-linearizable
        txn [[:append 0 2]] > !; txn [[:r 0 [1 2]]] > ok | phantom
        txn [[:r 0 [1 1]]] > ok | phantom
        txn [[:append 0 2] [:r 0 [1]]] > ok | not-linearizable
        ~txn [[:append 0 2] [:append 0 3]] > ok; txn [[:r 0 [1 2]]] > ok | not-linearizable
        ~txn [[:append 0 2] [:r 0 [1 2]]] > ok; txn [[:append 0 3] [:r 0 [1 3]]] > ok | not-linearizable
        txn [[:r 0 nil]] > ok | stale-list
        txn [[:append 0 2] [:append 1 3]] > ?; txn [[:r 0 [1 2]] [:r 1 nil]] > ok | not-linearizable
        ~txn [[:r 1 nil] [:append 2 2]] > ok; ~txn [[:r 2 nil] [:append 1 3]] > ok | not-linearizable";
    expect(Workload::Appends, "txn [[:append 0 1]] > ok", cases);
}

#[test]
fn transactions_take_effect_at_their_revisions() {
    let cases = "txn nil > [[:r 0 [1 4]] [:r 2 nil]] @4; txn [[:r 0 [1 4]] [:w 0 3] [:r 0 [3 9]]] @9 > ok |
        txn [[:w 0 3] [:r 1 nil]] > ?; txn nil > [[:r 0 [1 4]]] @7; txn nil > [[:r 0 [3 8]]] @9 |
        txn [[:w 0 3] [:w 1 4]] > ?; txn [[:w 1 5]] @7 > ok; txn nil > [[:r 0 [3 5]] [:r 1 [5 7]]] @7 |
        ~txn [[:w 0 3]] @6 > ok; txn [[:w 0 4]] @5 > ok; txn nil > [[:r 0 [3 6]]] @6 |
        txn [[:w 0 3] [:r 0 [1 4]]] @5 > ok | txn-read
        txn [[:r 0 [3 5]] [:w 0 3]] @5 > ok | txn-read
        txn [[:w 0 3] [:w 1 4]] > ?; txn nil > [[:r 0 [3 5]] [:r 1 [2 4]]] @5 | txn-read
        txn [[:w 0 3] [:w 1 4]] > ?; txn nil > [[:r 0 [3 5]] [:r 1 [4 6]]] @6 | txn-read
        ~txn [[:r 0 [1 4]] [:w 1 3]] @5 > ok; ~txn [[:r 1 [2 4]] [:w 0 4]] @6 > ok | txn-read
        txn [[:w 0 3]] > !; txn nil > [[:r 0 [3 5]]] @5 | txn-read
        txn nil > [[:r 0 nil]] @4 | txn-read
        txn nil > [[:r 0 nil]] @3 | revision-decreased
        txn nil > [[:r 0 [3 5]]] @5; txn [[:w 0 3]] > ? | revision-decreased
        txn [[:w 2 3]] @4 > ok | diverged";
    expect(
        Workload::Transactions,
        "txn [[:w 0 1] [:w 1 2]] :revision 4 > ok",
        &cases.replace('@', ":revision "),
    );
}

#[test]
fn a_write_with_a_stale_fencing_token_is_a_violation() {
    let cases = "write [10 3] > ok; campaign 4 > 12; write [10 5] > !; read nil > 3; leader nil > 4 |
        campaign 3 > ?; leader nil > 3; observe nil > [[10 1] [10 2] [12 3]] |
        resign 10 > ?; write [10 3] > ok |
        resign 10 > ok; write [10 3] > ok | stale-token
        campaign 3 > 12; proclaim [10 4] > ok | stale-token
        campaign 3 > 9 | not-linearizable
        leader nil > 1 | not-linearizable
        observe nil > [[10 2] [10 1]] | observer-order
        observe nil > [[11 2]] | phantom";
    expect(Workload::Elections, "campaign 1 > 10; proclaim [10 2] > ok", cases);
}

#[test]
fn a_lost_set_element_is_a_violation() {
    let cases = "read nil > [1]; final-read nil > [1 2] |
        ~read nil > [1]; add 3 > ok; final-read nil > [1 3] |
        read nil > []; final-read nil > [1] | stale-set
        read nil > [1 2]; final-read nil > [1] | lost-write
        read nil > [1 3]; add 3 > ok | phantom";
    expect(Workload::Set, "add 1 > ok; add 2 > ?", cases);
}

#[test]
fn a_key_lasts_as_long_as_its_lease() {
    let cases = "read nil > [7]; read nil > [] |
        ~read nil > [] |
        renew 7 > !; read nil > [] |
        grant 8 > 9; revoke 8 > ?; read nil > [] |
        grant 8 > ?; read nil > []; read nil > [8] |
        read nil > [] | lease-early
        renew 7 > 1; read nil > [] | lease-early
        read nil > [7]; read nil > []; renew 7 > 1 | lease-early
        read nil > [7]; read nil > []; read nil > [7] | lease-returned
        revoke 7 > ok; read nil > [7] | lease-returned";
    expect(Workload::Leases, "grant 7 > 1", cases);
}

const WRITES: &str = "write [[0 1]] > [[4 0 1]] @4; write [[0 2] [1 2]] > [[6 0 2] [6 1 2]] @6; \
    write [[0 nil]] > [[8 0 nil]] @8";

#[test]
fn a_watch_receives_every_change_once_and_in_order() {
    let cases = "watch 3 > [[4 0 1] [:progress 5] [6 1 2] [6 0 2 4 2 [4 0 1]] [8 0 nil] [:progress 9]] |
        watch 4 > []; watch 3 > [[:compacted 5]]; watch 9 > [[:progress 9]] |
        watch 4 > [[:compacted 5]] | watch-refused
        watch 3 > [[6 0 2] [6 1 2]] | watch-first-lost
        watch 3 > [[4 0 1] [8 0 nil]] | watch-gap
        watch 3 > [[4 0 1] [6 0 2]] | watch-gap
        watch 4 > [[6 0 2] [:split 6] [6 1 2]] | watch-split
        watch 3 > [[4 0 1] [4 0 1]] | watch-repeated
        watch 2 > [[6 0 2] [6 1 2] [4 0 1]] | watch-gap watch-order
        watch 9 > [[8 0 nil]] | watch-before-start
        watch 3 > [[:progress 4] [4 0 1]] | progress-early
        watch 20 > [[:progress 8]] | progress-before-start
        watch 6 > [[8 0 nil] [:progress 7]] | progress-decreased
        watch 6 > [[8 0 nil 0 0 [4 0 1]]] | wrong-version
        watch 8 > [[9 1 nil]] | phantom";
    expect(Workload::Watches, WRITES, cases);
}

#[test]
fn all_responses_describe_one_sequence_of_changes() {
    let cases = "read nil > [7 [[6 0 2 4 2] [6 1 2 6 1]]] @8; read nil > [50 [[6 1 2 6 1]]] @50 |
        update [1 0 3] > [:conflict [[6 1 2 6 1]]] @8; update [1 6 4] > [:written [[20 1 4]]] @20 |
        update [1 6 nil] > ?; read nil > [9 []] @9 |
        update [1 6 3] > ?; read nil > [9 [[9 1 3 6 2]]] @9 |
        update [1 6 3] > !; read nil > [9 [[9 1 3 6 2]]] @9 | aborted-read
        update [1 5 3] > [:written [[9 1 3]]] @9 | not-linearizable
        update [1 6 3] > [:conflict [[6 1 2 6 1]]] @8 | not-linearizable
        read nil > [8 [[6 1 2 6 2]]] @8 | not-linearizable
        read nil > [8 [[7 1 2 7 1]]] @8 | diverged
        read nil > [8 []] @8 | wrong-version
        read nil > [7 [[4 0 1] [6 1 2]]] @8 | wrong-version
        read nil > [5 [[6 0 2]]] @8 | wrong-version
        read nil > [8 [[6 1 2] [6 1 2]]] @9 | list-order
        read nil > [5 [[4 0 1 4 1]]] @5 | revision-decreased
        write [[2 3]] > [[8 2 3]] @8 | revision-decreased";
    expect(Workload::Kubernetes, WRITES, cases);
}

#[test]
fn hashes_are_compared_only_between_the_same_revisions() {
    for (other, agreeing, expected) in [
        ("[9 2 77]", 2, ""),
        ("[9 3 78]", 1, ""),
        ("[9]", 1, ""),
        ("!", 1, ""),
        ("[9 2 78]", 1, "members-differ"),
        ("[8]", 1, "members-differ"),
    ] {
        let text = edn(&format!("compare 9 > [9 2 77]; compare 9 > {other}"));
        let mut findings = Findings::default();
        assert_eq!(members::check(&history::parse(&text).unwrap(), &mut findings), Some(agreeing));
        assert_eq!(rules(&findings), expected, "{other}");
    }
}

#[test]
fn a_run_with_too_little_evidence_is_undecided() {
    let journal = r#"{:time 0 :f :setup :value {:subject "" :command "" :servers 1 :workloads ["registers"] :faults ["kill"] :planted []}}
        {:time 2 :f :fault :value {:name "kill" :target "m1" :begun 1}}
        {:time 30000000000 :f :stop}
        {:time 0 :f :end :value {:registers 120}}"#;
    let pairs: Vec<_> = (0..30).map(|value| format!("write {value} > ok; read nil > {value}")).collect();
    let files = [
        (JOURNAL, journal),
        (MEMBERS, &edn("compare 9 > [9 2 7]")),
        ("registers/0.edn", &edn(&pairs.join("; "))),
    ];
    for (old, new, reason) in [
        ("", "", ""),
        (":f :stop", r#":f :allowed-exit :value {:node "m1" :cause "damaged"}"#, ""),
        (files[1].1, "", "were not compared"),
        (":ok, :process 1,", ":fail, :process 1,", "too few operations"),
        (":begun 1", ":begun 1 :error \"no leader\"", "no selected fault"),
        (":time 2 ", ":time 40000000000 ", "no selected fault"),
        ("0 :f :stop", "00 :f :stop", "only 30 of 300 seconds"),
        (":servers 1", ":servers 2", "only 1 of 2 members"),
        (":planted []", ":planted [\"serializable\"]", "should cause a violation"),
        (":registers 120", ":registers 122", "122 lines were recorded"),
        (":f :end", ":f :stop", "incomplete"),
        (":index 7,", ":index 8,", "line 8 is invalid"),
        (":f :stop", r#":f :exit :value {:node "m1" :status "" :log ""}"#, "exited unexpectedly"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("registers")).unwrap();
        for (name, text) in files {
            std::fs::write(directory.path().join(name), text.replace(old, new)).unwrap();
        }
        let checked_run = check_run(directory.path(), None).unwrap();
        let expected = if reason.is_empty() { HistoryVerdict::Valid } else { HistoryVerdict::Unknown };
        assert_eq!(checked_run.verdict, expected, "{new}: {:?}", checked_run.undecided_reasons);
        assert!(
            checked_run.undecided_reasons.concat().contains(reason),
            "{new}: {:?}",
            checked_run.undecided_reasons
        );
    }
    let mut findings = Findings::default();
    findings.add_search(SearchError::OutOfSteps(1), &[]);
    assert_eq!((findings.count(), findings.undecided_reasons.len()), (0, 1));
}

#[test]
fn an_outage_lasts_until_the_next_acknowledged_write() {
    let text = edn("write 1 > ok; write 2 > ok; write 3 > ?; read nil > 2; write 4 > ok");
    let mut traffic = Traffic::default();
    history::parse(&text).unwrap().iter().for_each(|operation| traffic.add(operation));
    assert_eq!(traffic.longest_outage(0, SECOND, 9 * SECOND), 3 * SECOND / 2);
    assert_eq!(traffic.longest_outage(0, 3 * SECOND, 9 * SECOND), 7 * SECOND);
}

#[test]
fn each_member_has_its_latency_and_those_without_reads_are_named() {
    let journal = r#"{:time 0 :f :setup :value {:subject "" :command "" :servers 3 :nodes ["m1" "m2" "m3"] :workloads ["leases"]}}"#;
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("leases")).unwrap();
    std::fs::write(directory.path().join(JOURNAL), journal).unwrap();
    for (node, script) in [
        ("m1", "read nil > []; read nil > []; ~read nil > []"),
        ("m2", "grant 1 > 2; renew 1 > 2; read nil > !"),
    ] {
        let text = edn(script).replace(":invoke", &format!(":invoke, :node \"{node}\""));
        let text = text.replace(":fail", ":fail, :error \"late\"");
        std::fs::write(directory.path().join(format!("leases/{node}.edn")), text).unwrap();
    }
    let traffic = check_run(directory.path(), None).unwrap().traffic;
    assert_eq!(traffic.without_reads(), ["m2", "m3"]);
    let [m1, m2] = ["m1", "m2"].map(|name| &traffic.nodes[name]);
    assert_eq!(
        [50, 99].map(|percent| m1.reads.percentile(percent)),
        [SECOND / 10_000, 100 * SECOND].map(Some)
    );
    assert_eq!((m2.reads.percentile(50), m2.writes.count(), m2.errors), (None, 1, 1));
    let shares: Vec<_> = traffic.nodes.values().map(|node| node.error_share()).collect();
    assert_eq!(shares, [Some(0.0), Some(1.0 / 3.0), None]);
}

#[test]
fn edn_strings_round_trip_and_corrupt_lines_are_rejected() {
    let text = "a \"b\" \\n \\\n é\\";
    assert_eq!(Value::parse(&string(text)).unwrap().text().unwrap(), text);
    for line in ["", "[1", "[1}", "1 2", "{1}", "#_1", "\\", "\"\\", &"[".repeat(100_000)] {
        assert_eq!(Value::parse(line), None);
    }
}

/// `valid`, the first broken rule, or the reason for no verdict.
fn result(text: &str) -> String {
    check_jepsen_history(text)
        .map_or_else(|why| why, |(.., all)| all.first().map_or("valid", |one| one.rule).to_owned())
}

#[test]
fn a_single_history_gets_a_verdict_only_if_it_fits_a_model() {
    let cases = r#"cas [nil "a"] > ok; write :b > ?; read nil > "a"; read nil > :b | valid
        write "a" > ok; write "b" > ok; read nil > "a" | stale-read
        write [1 5] > ok; read [2 nil] > [2 nil]; cas [1 [5 6]] > ok; read [1 nil] > [1 6] | valid
        write [1 5] > ok; read [2 nil] > [2 5] | phantom
        write 5 :key 1 > ok; read nil :key 2 > nil | valid
        txn [[:append 0 1]] > ok; txn [[:r 3 nil]] > ok | valid
        txn [[:append 3 1]] > ok; txn [[:r 3 nil]] > ok | stale-list
        read nil > 0 | initial value was 0
        write 0 > ok; read nil > 0 | valid
        write 1 > ! | no operation succeeded
        read nil > 1; add 1 > ok | line 4: cannot check
        acquire nil > ok | cannot check
        cas [1 2] > false | cannot check
        read nil > #{1} | cannot check
        write {:a 1} > ok | cannot check
        read [nil nil] > ok; write [nil 5] > [1 5]; cas [nil [5 6]] > [2 [5 6]]; read [nil nil] > [2 6] | valid
        write [7 [nil 5]] > [7 [1 5]]; cas [7 [nil [4 6]]] > !; read [8 [nil nil]] > ok | valid
        write [7 [nil 5]] > [7 [1 5]]; read [7 [nil nil]] > ok | stale-read
        write [nil 5] > [1 5]; write [nil 5] > [2 5]; read [nil nil] > [1 5] | stale-read
        write [nil 5] > [1 5]; write [nil 6] > [1 6] | stale-read
        write [nil 4] > ?; write [nil 5] > [2 5] | valid
        write [nil 4] > !; write [nil 5] > [2 5] | not-linearizable
        cas [7 [nil 5]] > ok | valid
        write [7 [nil 5]] > [7 [1 5]]; write [7 6] > ok | cannot check
        write [nil 5] > [1 6] | cannot check
        write [1 [nil 5]] > ok | cannot check
        write 5 :key 1 > ok; read nil > 5 | cannot check
        txn [[:w 0 1]] > ok | cannot check
        txn [[:append 0 1]] > nil | cannot check
        txn [[:append 0 1]] > ok; read nil > 1 | cannot check
        txn [[:append 0 1] [:append 0 1]] > ok | twice"#;
    for (script, expected) in cases.lines().map(|case| case.trim().split_once(" | ").unwrap()) {
        let result = result(&edn(script));
        assert!(result.contains(expected), "{script}: {result}");
    }
    assert!(result(&edn("write 1 > ok").repeat(2)).starts_with("line 3: :index"));
}

#[test]
fn a_single_history_is_read_as_clojure_prints_it() {
    let text = r#"; A comment ]
        {:process :nemesis, :type :info, :f :start, :value [:isolated {"n1" #{"n2"}}]}
        #jepsen.history.Op{:index 3, :time 9, :type :invoke, :process 0, :f :write, :value 1N}
        {:type :info, :process 0, :f :write, :value :timed-out, :time 2,
         :exception {:via ({:type java.io.IOException, :at #object[A 0x1f "a;"]}), :data [true 1.5 \] ##Inf #'a/b]}}
        {:type :invoke :process 1 :f :read}{:type :ok :process 1 :f :read :value 1}"#;
    let list = format!("({text})");
    for text in [text, &list, &format!("[{}] ; end", text.replace('\n', "\r\n\t"))] {
        assert_eq!(result(text), "valid");
        let (.., findings) = check_jepsen_history(&text.replace("1N", "2")).unwrap();
        assert_eq!(findings[0].witnesses[0].line, 6);
    }
    assert!((0..list.len()).all(|end| check_jepsen_history(&list[..end]).is_err()));
}

#[test]
fn two_values_of_one_version_are_named() {
    let text = edn("write [nil 4] > ?; write [nil 5] > [1 5]; read [nil nil] > [1 4]");
    assert!(format!("{:?}", check_jepsen_history(&text).unwrap().2).contains("Version 1 has two values"));
}
