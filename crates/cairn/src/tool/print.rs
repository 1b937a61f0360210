//! Prints the results of `snapshot status` and `hashkv` in etcdutl's formats.

use api::human_size;
use ctl::{Failure, table};
use serde_json::json;

use crate::offline::{HashKv, Status};

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Simple,
    Fields,
    Json,
    Table,
}

impl Format {
    pub(super) fn parse(text: &str) -> Result<Format, Failure> {
        match text {
            "simple" => Ok(Format::Simple),
            "fields" => Ok(Format::Fields),
            "json" => Ok(Format::Json),
            "table" => Ok(Format::Table),
            "protobuf" => Err(Failure::format("protobuf not supported as output format")),
            _ => Err(Failure::format("unsupported output format")),
        }
    }
}

pub(super) fn status(status: &Status, format: Format) -> String {
    let Status { hash, revision, total_key, total_size, version } = status;
    match format {
        // The JSON is formatted by hand, since a map would not keep etcd's order of fields.
        Format::Json => format!(
            "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{total_key},\"totalSize\":{total_size},\
             \"version\":{}}}\n",
            json!(version)
        ),
        Format::Fields => format!(
            "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {total_key}\n\"Size\" : {total_size}\n\
             \"Version\" : {version}\n"
        ),
        Format::Simple | Format::Table => {
            let size = human_size(*total_size);
            let row =
                [format!("{hash:x}"), revision.to_string(), total_key.to_string(), size, version.clone()];
            rows(format, &["hash", "revision", "total keys", "total size", "version"], &row)
        }
    }
}

pub(super) fn hash_kv(hash: &HashKv, format: Format) -> String {
    let HashKv { hash, compact_revision, revision, .. } = hash;
    match format {
        Format::Json => format!(
            "{{\"hash\":{hash},\"hashRevision\":{revision},\"compactRevision\":{compact_revision}}}\n"
        ),
        Format::Fields => format!(
            "\"Hash\" : {hash}\n\"Hash revision\" : {revision}\n\"Compact revision\" : {compact_revision}\n"
        ),
        Format::Simple | Format::Table => {
            let row = [hash.to_string(), revision.to_string(), compact_revision.to_string()];
            rows(format, &["hash", "hash revision", "compact revision"], &row)
        }
    }
}

fn rows(format: Format, header: &[&str], row: &[String]) -> String {
    if format == Format::Simple {
        return format!("{}\n", row.join(", "));
    }
    table(header, &[row.to_vec()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_look_like_etcdutls() {
        let found = Status {
            hash: 0x4e0b_76ee,
            revision: 7,
            total_key: 4,
            total_size: 16_384,
            version: "3.7.0".to_owned(),
        };
        let cases = [
            (Format::Simple, "4e0b76ee, 7, 4, 16 kB, 3.7.0\n"),
            (
                Format::Json,
                "{\"hash\":1309374190,\"revision\":7,\"totalKey\":4,\"totalSize\":16384,\"version\":\"3.7.0\"}\n",
            ),
            (
                Format::Fields,
                "\"Hash\" : 1309374190\n\"Revision\" : 7\n\"Keys\" : 4\n\"Size\" : 16384\n\
                 \"Version\" : 3.7.0\n",
            ),
            (
                Format::Table,
                "┌──────────┬──────────┬────────────┬────────────┬─────────┐\n\
                 │   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │\n\
                 ├──────────┼──────────┼────────────┼────────────┼─────────┤\n\
                 │ 4e0b76ee │        7 │          4 │      16 kB │   3.7.0 │\n\
                 └──────────┴──────────┴────────────┴────────────┴─────────┘\n",
            ),
        ];
        for (format, text) in cases {
            assert_eq!(status(&found, format), text, "{format:?}");
        }
        let found = HashKv { hash: 1, compact_revision: -1, revision: 9, is_ambiguous: false };
        assert_eq!(hash_kv(&found, Format::Simple), "1, 9, -1\n");
        let json = "{\"hash\":1,\"hashRevision\":9,\"compactRevision\":-1}\n";
        assert_eq!(hash_kv(&found, Format::Json), json);
        let fields = "\"Hash\" : 1\n\"Hash revision\" : 9\n\"Compact revision\" : -1\n";
        assert_eq!(hash_kv(&found, Format::Fields), fields);
    }
}
