//! A setting that is refused.

/// Why settings are refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalid {
    /// The flags that the message is about, with the most likely cause first. There are none if no flag is at fault.
    pub flags: Vec<&'static str>,
    /// etcd's sentence, where etcd has one.
    pub message: String,
}

impl Invalid {
    pub(crate) fn new<const N: usize>(flags: [&'static str; N], message: impl Into<String>) -> Invalid {
        Invalid { flags: flags.into(), message: message.into() }
    }

    /// For `map_err`.
    pub(crate) fn of<E: ToString>(flag: &'static str) -> impl Fn(E) -> Invalid {
        move |error| Invalid::new([flag], error.to_string())
    }
}
