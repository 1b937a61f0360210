//! The error for settings that are refused.

/// Why settings are refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// The flags that the message is about, with the most likely cause first. There are none if no flag is at
    /// fault.
    pub flags: Vec<&'static str>,
    /// The message. It is etcd's, if etcd has one for the case.
    pub message: String,
}

impl Invalid {
    pub(crate) fn new<const N: usize>(flags: [&'static str; N], message: impl Into<String>) -> Invalid {
        Invalid { flags: flags.into(), message: message.into() }
    }

    /// Returns a function for `map_err` that attributes an error to `flag`.
    pub(crate) fn of<E: ToString>(flag: &'static str) -> impl Fn(E) -> Invalid {
        move |error| Invalid::new([flag], error.to_string())
    }
}
