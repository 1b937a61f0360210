//! The keys of a new cluster at a discovery service: its size, and the registered members.
//!
//! | key | value |
//! |---|---|
//! | `/_etcd/registry/<token>/_config/size` | the number of members, written by the operator |
//! | `/_etcd/registry/<token>/members/<id>` | `name=url,…` of the member with this id in hexadecimal |
//!
//! The cluster consists of the first `size` members, in the order in which their keys were created. Members
//! that register later do not belong to it.

/// The keys of one cluster.
pub(crate) struct Keys {
    prefix: String,
}

impl Keys {
    pub(crate) fn of(token: &str) -> Keys {
        Keys { prefix: clean(&format!("/_etcd/registry/{token}")) }
    }

    pub(crate) fn size(&self) -> String {
        format!("{}/_config/size", self.prefix)
    }

    /// The prefix of all members' keys.
    pub(crate) fn members(&self) -> String {
        format!("{}/members", self.prefix)
    }

    pub(crate) fn member(&self, id: u64) -> String {
        format!("{}/{id:x}", self.members())
    }
}

/// Removes empty parts, `.` and `..` from a path, as etcd does with tokens.
fn clean(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Parses the value of the key `_config/size`. Returns `None` unless it is a positive number.
pub(crate) fn size(value: &[u8]) -> Option<usize> {
    let size: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    usize::try_from(size).ok().filter(|size| *size > 0)
}

/// The registered members, in the order of their registration.
#[derive(Debug, Default)]
pub(crate) struct Members(Vec<Member>);

#[derive(Debug)]
struct Member {
    key: String,
    /// `name=url,…`.
    urls: String,
    created: i64,
}

impl Members {
    /// Adds a member whose key was created at the revision `created`.
    ///
    /// # Errors
    /// The member is invalid or known already. The text is etcd's.
    pub(crate) fn add(
        &mut self,
        keys: &Keys,
        key: &str,
        urls: &str,
        created: i64,
    ) -> Result<(), &'static str> {
        if !key.starts_with(&keys.members()) {
            return Err("invalid peer registry key");
        }
        if !urls.contains('=') {
            return Err("invalid peer info returned from discovery service");
        }
        if self.0.iter().any(|member| member.key == key) {
            return Err("found duplicate peer from discovery service");
        }
        self.0.push(Member { key: key.to_owned(), urls: urls.to_owned(), created });
        self.0.sort_by_key(|member| member.created);
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether a cluster of this size is full without the member that has this key.
    pub(crate) fn is_full_without(&self, key: &str, size: usize) -> bool {
        self.0.len() >= size && self.0.iter().take(size).all(|member| member.key != key)
    }

    /// The cluster in the form of `--initial-cluster`.
    pub(crate) fn cluster(&self, size: usize) -> String {
        self.0.iter().take(size).map(|member| member.urls.as_str()).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_keys_match_etcds() {
        let keys = Keys::of("abc");
        assert_eq!(keys.size(), "/_etcd/registry/abc/_config/size");
        assert_eq!(keys.member(0xc0ffee), "/_etcd/registry/abc/members/c0ffee");
        assert_eq!(Keys::of("a//./b/../c/").members(), "/_etcd/registry/a/c/members");
    }

    #[test]
    fn a_size_is_a_positive_number() {
        let bad: [&[u8]; 7] = [b"", b"0", b"-1", b" 3", b"3.0", b"three", b"\xff"];
        assert!(bad.iter().all(|value| size(value).is_none()));
        assert_eq!(size(b"3"), Some(3));
    }

    #[test]
    fn the_first_members_belong_to_the_cluster() {
        let keys = Keys::of("t");
        let mut members = Members::default();
        let add = |members: &mut Members, id, came| {
            members.add(&keys, &keys.member(id), &format!("m{id}=http://10.0.0.{id}:2380"), came)
        };
        assert!(!members.is_full_without(&keys.member(1), 1));
        assert_eq!(add(&mut members, 3, 30), Ok(()));
        assert_eq!(add(&mut members, 1, 10), Ok(()));
        assert_eq!(add(&mut members, 1, 11), Err("found duplicate peer from discovery service"));
        let elsewhere = members.add(&keys, "/_etcd/registry/u/members/9", "m=http://h:1", 9);
        assert_eq!(elsewhere, Err("invalid peer registry key"));
        let gone = members.add(&keys, &keys.member(9), "", 9);
        assert_eq!(gone, Err("invalid peer info returned from discovery service"));
        // Of two that register at the same time for the last place, one gets it.
        assert_eq!(add(&mut members, 2, 20), Ok(()));
        assert!(members.is_full_without(&keys.member(3), 2));
        assert!(!members.is_full_without(&keys.member(2), 2));
        assert!(members.is_full_without(&keys.member(4), 3));
        assert!(!members.is_full_without(&keys.member(4), 4));
        assert_eq!(members.cluster(2), "m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380");
    }
}
