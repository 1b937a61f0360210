//! Errors of authentication and authorization.

use std::fmt;

/// Why a request is refused. It is the same on all members for the same log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Error {
    /// Authentication cannot be enabled without a user `root`.
    RootUserNotExist,
    /// Authentication cannot be enabled while the user `root` lacks the role `root`.
    RootRoleNotExist,
    /// The user exists already.
    UserAlreadyExist,
    /// The user's name is missing.
    UserEmpty,
    /// The user does not exist.
    UserNotFound,
    /// The role exists already.
    RoleAlreadyExist,
    /// The role does not exist.
    RoleNotFound,
    /// The role's name is missing.
    RoleEmpty,
    /// The permission to grant is missing.
    PermissionNotGiven,
    /// The password is wrong, or the user does not exist.
    AuthFailed,
    /// The user has no password. etcd reports an invalid password hash in the same way.
    NoPasswordUser,
    /// The user's roles do not permit the request.
    PermissionDenied,
    /// The user does not have the role.
    RoleNotGranted,
    /// The role does not have the permission.
    PermissionNotGranted,
    /// Authentication is off.
    NotEnabled,
    /// The user was identified before the last change of users and roles.
    OldRevision,
    /// The token is unknown or has expired.
    InvalidToken,
    /// A token cannot be signed without a private key.
    VerifyOnly,
    /// An invalid change: it would remove permissions of `root`, or grant a permission whose key range is
    /// empty.
    InvalidManagement,
}

impl Error {
    /// The error in etcd's table; `None` for [`Error::NoPasswordUser`] and [`Error::VerifyOnly`].
    pub fn api_error(self) -> Option<api::Error> {
        Some(match self {
            Error::RootUserNotExist => api::Error::RootUserNotExist,
            Error::RootRoleNotExist => api::Error::RootRoleNotExist,
            Error::UserAlreadyExist => api::Error::UserAlreadyExist,
            Error::UserEmpty => api::Error::UserEmpty,
            Error::UserNotFound => api::Error::UserNotFound,
            Error::RoleAlreadyExist => api::Error::RoleAlreadyExist,
            Error::RoleNotFound => api::Error::RoleNotFound,
            Error::RoleEmpty => api::Error::RoleEmpty,
            Error::PermissionNotGiven => api::Error::PermissionNotGiven,
            Error::AuthFailed => api::Error::AuthFailed,
            Error::PermissionDenied => api::Error::PermissionDenied,
            Error::RoleNotGranted => api::Error::RoleNotGranted,
            Error::PermissionNotGranted => api::Error::PermissionNotGranted,
            Error::NotEnabled => api::Error::AuthNotEnabled,
            Error::OldRevision => api::Error::AuthOldRevision,
            Error::InvalidToken => api::Error::InvalidAuthToken,
            Error::InvalidManagement => api::Error::InvalidAuthMgmt,
            Error::NoPasswordUser | Error::VerifyOnly => return None,
        })
    }

    /// The message for clients.
    pub fn message(self) -> &'static str {
        match self.api_error() {
            Some(error) => error.message(),
            // etcd sends these texts without the usual prefix `etcdserver: `.
            None if self == Error::VerifyOnly => "auth: token signing attempted with verify-only key",
            None => "auth: authentication failed, password was given for no password user",
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for Error {}
