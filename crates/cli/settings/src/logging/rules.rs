//! `--enable-log-rotation` and `--log-rotation-config-json`: when to rotate log files, and which old ones to
//! keep.

use serde_json::Value;

const MIB: u64 = 1024 * 1024;
/// The default of `maxsize`, in MiB.
const DEFAULT_SIZE: u64 = 100;

/// etcd's message for `--log-outputs` with the wrong number of files.
const ONE_FILE: &str = "--log-outputs requires a single file path when --log-rotate-config-json is defined";

/// When to rotate a log file, and which old ones to keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The maximum size of a file, in bytes.
    pub max_bytes: u64,
    /// The maximum age of old files, in days; None for no limit.
    pub max_days: Option<u64>,
    /// The maximum number of old files; None for no limit.
    pub max_files: Option<u64>,
    /// Use local time instead of UTC in the names of old files.
    pub local_time: bool,
    /// Compress old files.
    pub compress: bool,
}

impl Rules {
    /// Parses the JSON object. Refuses `outputs` with several files, or with a single output that is not a
    /// file.
    ///
    /// # Errors
    /// etcd's message for invalid outputs or JSON.
    pub(super) fn new(outputs: &[String], json: &str) -> Result<Rules, String> {
        let is_file = |output: &&String| !matches!(output.as_str(), "default" | "stderr" | "stdout");
        let files = outputs.iter().filter(is_file).count();
        // As in etcd, several outputs without any file are accepted.
        if files > 1 || (files == 0 && outputs.len() == 1) {
            return Err(ONE_FILE.to_owned());
        }
        let value: Value = serde_json::from_str(json).map_err(|error| {
            let message =
                if error.is_eof() { "unexpected end of JSON input".to_owned() } else { error.to_string() };
            format!("improperly formatted log rotation config: {message}")
        })?;
        Rules::read(&value).map_err(|message| format!("invalid log rotation config: {message}"))
    }

    /// Reads the object as Go does: names are case-insensitive, and unknown names and null are ignored.
    fn read(value: &Value) -> Result<Rules, String> {
        let mut rules = Rules { max_bytes: DEFAULT_SIZE * MIB, ..Rules::default() };
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Null => return Ok(rules),
            other => {
                let what = kind(other);
                return Err(format!(
                    "json: cannot unmarshal {what} into Go value of type embed.logRotationConfig"
                ));
            }
        };
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            match name.to_ascii_lowercase().as_str() {
                "maxsize" => match number("maxsize", value)? {
                    0 => {}
                    // A negative size is refused here. etcd accepts it, and then writes no log.
                    size if size < 0 => return Err("maxsize must not be negative".to_owned()),
                    size => rules.max_bytes = size.unsigned_abs().saturating_mul(MIB),
                },
                "maxage" => rules.max_days = positive(number("maxage", value)?),
                "maxbackups" => rules.max_files = positive(number("maxbackups", value)?),
                "localtime" => rules.local_time = boolean_field("localtime", value)?,
                "compress" => rules.compress = boolean_field("compress", value)?,
                // Only the type of `filename` is checked, since `--log-outputs` names the file.
                "filename" if !value.is_string() => {
                    return Err(type_mismatch("filename", kind(value), "string"));
                }
                _ => {}
            }
        }
        Ok(rules)
    }
}

/// A limit; None for 0 and below.
fn positive(number: i64) -> Option<u64> {
    u64::try_from(number).ok().filter(|number| *number > 0)
}

fn number(name: &str, value: &Value) -> Result<i64, String> {
    value.as_i64().ok_or_else(|| match value {
        Value::Number(number) => type_mismatch(name, &format!("number {number}"), "int"),
        other => type_mismatch(name, kind(other), "int"),
    })
}

fn boolean_field(name: &str, value: &Value) -> Result<bool, String> {
    value.as_bool().ok_or_else(|| type_mismatch(name, kind(value), "bool"))
}

fn type_mismatch(name: &str, what: &str, wanted: &str) -> String {
    format!(
        "json: cannot unmarshal {what} into Go struct field logRotationConfig.Logger.{name} of type {wanted}"
    )
}

/// Go's name for the kind of a JSON value.
fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn new(outputs: &str, json: &str) -> Result<Rules, String> {
        let outputs: Vec<String> = outputs.split(',').map(str::to_owned).collect();
        Rules::new(&outputs, json)
    }

    #[test]
    fn etcds_default_and_an_empty_object_mean_the_same() {
        let default = crate::flags::find("log-rotation-config-json").unwrap().default;
        let expected = Rules { max_bytes: 100 * MIB, ..Rules::default() };
        for json in [default, "{}", "null", "{\"maxsize\": null, \"other\": [1]}", "{\"maxage\": -1}"] {
            assert_eq!(new("a.log", json).as_ref(), Ok(&expected), "{json}");
        }
    }

    #[test]
    fn every_rule_is_read_whatever_the_case_of_its_name() {
        let json = r#"{"MaxSize": 1, "maxAge": 2, "maxbackups": 3, "localtime": true, "COMPRESS": true, "filename": "x"}"#;
        let expected =
            Rules { max_bytes: MIB, max_days: Some(2), max_files: Some(3), local_time: true, compress: true };
        assert_eq!(new("a.log", json), Ok(expected));
    }

    #[test]
    fn log_rotation_needs_exactly_one_file() {
        for outputs in ["a.log", "/a/b.log", "a.log,stderr", "stderr,stdout"] {
            assert!(new(outputs, "{}").is_ok(), "{outputs}");
        }
        for outputs in ["default", "stderr", "stdout", "a.log,b.log", "a.log,b.log,stderr"] {
            assert_eq!(new(outputs, "{}"), Err(ONE_FILE.to_owned()), "{outputs}");
        }
    }

    #[test]
    fn invalid_json_is_refused_with_etcds_message() {
        let type_mismatch =
            |message: &str| format!("invalid log rotation config: json: cannot unmarshal {message}");
        let cases = [
            (
                r#"{"maxsize": true}"#,
                type_mismatch("bool into Go struct field logRotationConfig.Logger.maxsize of type int"),
            ),
            (
                r#"{"maxage": 1.5}"#,
                type_mismatch("number 1.5 into Go struct field logRotationConfig.Logger.maxage of type int"),
            ),
            (
                r#"{"maxbackups": "3"}"#,
                type_mismatch("string into Go struct field logRotationConfig.Logger.maxbackups of type int"),
            ),
            (
                r#"{"localtime": 1}"#,
                type_mismatch("number into Go struct field logRotationConfig.Logger.localtime of type bool"),
            ),
            (
                r#"{"filename": {}}"#,
                type_mismatch("object into Go struct field logRotationConfig.Logger.filename of type string"),
            ),
            ("[]", type_mismatch("array into Go value of type embed.logRotationConfig")),
            (
                "{\"maxsize\": 1",
                "improperly formatted log rotation config: unexpected end of JSON input".to_owned(),
            ),
            ("", "improperly formatted log rotation config: unexpected end of JSON input".to_owned()),
            ("{\"maxsize\": -1}", "invalid log rotation config: maxsize must not be negative".to_owned()),
        ];
        for (json, message) in cases {
            assert_eq!(new("a.log", json), Err(message), "{json}");
        }
        let broken = new("a.log", "{maxsize").unwrap_err();
        assert!(broken.starts_with("improperly formatted log rotation config: "), "{broken}");
    }
}
