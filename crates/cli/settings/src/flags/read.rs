//! Fills the settings structs of other crates from the flags, by acting as a serde deserializer.
//!
//! A crate declares its settings as a struct that derives `Deserialize`, each field with the name of its
//! flag. So a new flag is a row in `table.rs` and a field, and nothing copies values from one struct to the
//! next. A field that is not named after a flag must be another such struct.

use std::cell::Cell;
use std::time::Duration;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

use super::{Flag, Given, Kind, Value, find};
use crate::config::url;
use crate::invalid::Invalid;

impl Given {
    /// Fills a struct from the flags that its fields name.
    ///
    /// # Errors
    /// A number or a duration is negative, or a value does not fit its field.
    ///
    /// # Panics
    /// If a field is neither named after a flag nor a nested struct. Loading any configuration reads all
    /// fields, so every test that loads one finds this mistake.
    pub(crate) fn read<T: DeserializeOwned>(&self) -> Result<T, Invalid> {
        let last = Cell::new("");
        T::deserialize(Settings { given: self, last: &last })
            .map_err(|error| Invalid::new([last.get()], error.to_string()))
    }
}

/// Deserializes a struct from the flags that its fields name.
struct Settings<'a> {
    given: &'a Given,
    /// The field that is being read, so that an error can name its flag.
    last: &'a Cell<&'static str>,
}

impl<'de> Deserializer<'de> for Settings<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let field = |name: &&'static str| (*name, Field { name, given: self.given, last: self.last });
        visitor.visit_map(MapDeserializer::new(fields.iter().map(field)))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        unreachable!("settings are read into a struct")
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Deserializes one field, from its flag or as a nested struct.
struct Field<'a> {
    name: &'static str,
    given: &'a Given,
    last: &'a Cell<&'static str>,
}

impl Field<'_> {
    fn flag(&self) -> &'static Flag {
        find(self.name).unwrap_or_else(|| panic!("no flag --{} in the table", self.name))
    }

    /// The value of a numeric flag that must not be negative.
    fn non_negative(&self) -> Result<u64, Error> {
        let number = self.given.number(self.name);
        u64::try_from(number)
            .map_err(|_| Error::custom(format!("--{} must be >=0 (set to {number})", self.name)))
    }

    fn duration(&self) -> Result<Duration, Error> {
        match self.flag().kind {
            Kind::Millis => self.non_negative().map(Duration::from_millis),
            Kind::Seconds => self.non_negative().map(Duration::from_secs),
            _ => self.given.duration(self.name).map_err(|invalid| Error::custom(invalid.message)),
        }
    }
}

impl IntoDeserializer<'_> for Field<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self.last.set(self.name);
        self
    }
}

impl<'de> Deserializer<'de> for Field<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.given.value(self.flag()) {
            Value::Bool(value) => visitor.visit_bool(value),
            Value::Text(value) => visitor.visit_string(value),
            Value::Number(value) => visitor.visit_i128(value),
            Value::Nanos(value) => visitor.visit_i64(value),
            Value::Urls(urls) => visitor.visit_seq(SeqDeserializer::new(url::strings(&urls).into_iter())),
            Value::Words(words) => visitor.visit_seq(SeqDeserializer::new(words.into_iter())),
        }
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.given.number(self.name);
        let limit = if number < 0 { i64::MIN } else { i64::MAX };
        visitor.visit_i64(i64::try_from(number).unwrap_or(limit))
    }

    /// serde calls this for `usize` too.
    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.non_negative()?)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u32(u32::try_from(self.non_negative()?).unwrap_or(u32::MAX))
    }

    /// An empty text becomes `None`.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.given.value(self.flag()) {
            Value::Text(text) if text.is_empty() => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.given.text(self.name).into_deserializer().deserialize_enum(name, variants, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // serde describes `std::time::Duration` as a struct with these fields.
        if name == "Duration" && fields == ["secs", "nanos"] {
            let duration = self.duration()?;
            let parts = [duration.as_secs(), u64::from(duration.subsec_nanos())];
            return visitor.visit_seq(SeqDeserializer::new(parts.into_iter()));
        }
        assert!(find(self.name).is_none(), "--{} holds a value, and no struct", self.name);
        Settings { given: self.given, last: self.last }.deserialize_struct(name, fields, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i128 u8 u16 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::PathBuf;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct All {
        pre_vote: bool,
        name: String,
        wal_dir: Option<PathBuf>,
        cert_file: Option<PathBuf>,
        quota_backend_bytes: i64,
        max_txn_ops: usize,
        bcrypt_cost: u32,
        heartbeat_interval: Duration,
        auth_token_ttl: Duration,
        grpc_keepalive_interval: Duration,
        listen_peer_urls: Vec<String>,
        log_outputs: Vec<String>,
        inner: Inner,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Inner {
        #[serde(rename = "max-learners")]
        learners: usize,
    }

    fn given(flags: &[(&str, &str)]) -> Given {
        let mut given = Given::default();
        for (name, value) in flags {
            let flag = find(name).unwrap();
            given.set(flag, flag.kind.parse(value).unwrap());
        }
        given
    }

    #[test]
    fn every_kind_of_value_fills_a_field() {
        let flags = [
            ("wal-dir", "w"),
            ("quota-backend-bytes", "-1"),
            ("bcrypt-cost", "5000000000"),
            ("grpc-keepalive-interval", "1.5s"),
            ("log-outputs", "b,a"),
        ];
        let expected = All {
            pre_vote: true,
            name: "default".to_owned(),
            wal_dir: Some("w".into()),
            cert_file: None,
            quota_backend_bytes: -1,
            max_txn_ops: 128,
            bcrypt_cost: u32::MAX,
            heartbeat_interval: Duration::from_millis(100),
            auth_token_ttl: Duration::from_secs(300),
            grpc_keepalive_interval: Duration::from_millis(1500),
            listen_peer_urls: vec!["http://localhost:2380".to_owned()],
            log_outputs: vec!["a".to_owned(), "b".to_owned()],
            inner: Inner { learners: 1 },
        };
        assert_eq!(given(&flags).read(), Ok(expected));
    }

    #[test]
    fn negative_counts_and_durations_are_refused() {
        let read = |name, value| given(&[(name, value)]).read::<All>().unwrap_err().message;
        assert_eq!(read("max-learners", "-5"), "--max-learners must be >=0 (set to -5)");
        assert_eq!(
            read("grpc-keepalive-interval", "-5s"),
            "--grpc-keepalive-interval must be >=0 (set to -5s)"
        );
    }

    #[test]
    #[should_panic(expected = "no flag --nosuch in the table")]
    fn a_field_without_a_flag_is_a_bug() {
        #[derive(Deserialize)]
        struct Wrong {
            #[allow(dead_code)]
            nosuch: bool,
        }
        let _ = Given::default().read::<Wrong>();
    }
}
