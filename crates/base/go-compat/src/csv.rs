//! Lists as Go's `encoding/csv` reads them, which the library pflag uses for flags with several values.

/// Parses the fields of the first line. A field may be quoted, and `""` inside it is a literal quote.
///
/// # Errors
/// A quote is misplaced or missing. The message is Go's.
pub fn fields(text: &str) -> Result<Vec<String>, String> {
    let text = text.trim_start_matches(['\r', '\n']);
    let parse_error = |rest: &str, what| {
        let column = text.len() - rest.len() + 1;
        Err(format!("parse error on line 1, column {column}: {what}"))
    };
    let mut fields = Vec::new();
    let mut rest = text;
    loop {
        let mut field = String::new();
        if let Some(mut quoted) = rest.strip_prefix('"') {
            loop {
                let Some((part, after_quote)) = quoted.split_once('"') else {
                    return parse_error("", r#"extraneous or missing " in quoted-field"#);
                };
                field += part;
                let Some(more) = after_quote.strip_prefix('"') else {
                    rest = after_quote;
                    break;
                };
                field.push('"');
                quoted = more;
            }
        } else {
            let end = rest.find([',', '\r', '\n']).unwrap_or(rest.len());
            if let Some(quote) = rest[..end].find('"') {
                return parse_error(&rest[quote..], r#"bare " in non-quoted field"#);
            }
            field += &rest[..end];
            rest = &rest[end..];
        }
        fields.push(field);
        match rest.chars().next() {
            Some(',') => rest = &rest[1..],
            None | Some('\r' | '\n') => return Ok(fields),
            Some(_) => return parse_error(rest, r#"extraneous or missing " in quoted-field"#),
        }
    }
}

/// Formats fields as a line, which [`fields`] parses back.
pub fn line(fields: &[String]) -> String {
    let quoted = |field: &String| match field.contains([',', '"', '\r', '\n']) {
        true => format!("\"{}\"", field.replace('"', "\"\"")),
        false => field.clone(),
    };
    fields.iter().map(quoted).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_fields_are_unquoted_and_may_contain_commas() {
        for (text, expected) in [
            ("a,b", &["a", "b"][..]),
            (r#""a","b,c""#, &["a", "b,c"]),
            (r#""say ""x""",,d"#, &[r#"say "x""#, "", "d"]),
            ("a\r\nb", &["a"]),
            ("\n\"a\"\r", &["a"]),
            ("", &[""]),
        ] {
            let found = fields(text).expect("a good line");
            assert_eq!(found, expected, "{text}");
            assert_eq!(fields(&line(&found)).as_ref(), Ok(&found), "{text}");
        }
    }

    #[test]
    fn a_misplaced_quote_returns_gos_error() {
        for (text, message) in [
            (r#"a"b"#, r#"parse error on line 1, column 2: bare " in non-quoted field"#),
            (r#""a"b"#, r#"parse error on line 1, column 4: extraneous or missing " in quoted-field"#),
            (r#""a"#, r#"parse error on line 1, column 3: extraneous or missing " in quoted-field"#),
        ] {
            assert_eq!(fields(text).expect_err("a bad line"), message);
        }
    }
}
