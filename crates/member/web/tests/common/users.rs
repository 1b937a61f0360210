//! Users, roles and leases of a member, created by its generated clients.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, LeaseGrantRequest,
};
use server::{Config, Member};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};
use web::Access;

use super::with_running;

/// A request with a token; without one if it is empty.
pub(crate) fn signed<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

/// Runs `work` with a channel to a member whose passwords are checked quickly.
pub(crate) fn with_users(change: impl FnOnce(&mut Config), work: impl AsyncFnOnce(Channel)) {
    with_users_of_member(change, async |channel, _| work(channel).await);
}

/// As [`with_users`], with the member itself.
pub(crate) fn with_users_of_member(
    change: impl FnOnce(&mut Config),
    work: impl AsyncFnOnce(Channel, &Member),
) {
    let change = |config: &mut Config, _| {
        config.bcrypt_cost = 4;
        change(config);
    };
    with_running(
        Access::default(),
        true,
        change,
        || (),
        async |running| {
            let endpoint = Endpoint::from_shared(format!("http://{}", running.client)).unwrap();
            work(endpoint.connect().await.unwrap(), &running.member).await;
        },
    );
}

/// Changes users and roles as root, or before authentication is enabled.
pub(crate) struct Admin {
    pub(crate) auth: AuthClient<Channel>,
    pub(crate) token: String,
}

impl Admin {
    pub(crate) async fn of(channel: &Channel) -> Self {
        let mut admin = Self { auth: AuthClient::new(channel.clone()), token: String::new() };
        admin.add_user("root", "root").await;
        admin
    }

    pub(crate) async fn add_user(&mut self, name: &str, role: &str) {
        let user = name.to_owned();
        let password = format!("{name}pw");
        let add = AuthUserAddRequest { name: user.clone(), password, ..Default::default() };
        self.auth.user_add(signed(add, &self.token)).await.unwrap();
        let grant = AuthUserGrantRoleRequest { user, role: role.to_owned() };
        self.auth.user_grant_role(signed(grant, &self.token)).await.unwrap();
    }

    /// Creates a role that may use the keys of these ranges.
    pub(crate) async fn add_role(&mut self, name: &str, ranges: &[(&'static str, &'static str)]) {
        let add = AuthRoleAddRequest { name: name.to_owned() };
        self.auth.role_add(signed(add, &self.token)).await.unwrap();
        for (key, end) in ranges {
            self.grant(name, Type::Readwrite, key, end).await;
        }
    }

    pub(crate) async fn grant(&mut self, role: &str, kind: Type, key: &'static str, end: &'static str) {
        let perm = Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() };
        let grant = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
        self.auth.role_grant_permission(signed(grant, &self.token)).await.unwrap();
    }

    pub(crate) async fn revoke(&mut self, role: &str, key: &'static str, end: &'static str) {
        let key = key.into();
        let range_end = end.into();
        let revoke = AuthRoleRevokePermissionRequest { role: role.to_owned(), key, range_end };
        self.auth.role_revoke_permission(signed(revoke, &self.token)).await.unwrap();
    }

    pub(crate) async fn change_password(&mut self, name: &str, password: &str) {
        let name = name.to_owned();
        let password = password.to_owned();
        let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
        self.auth.user_change_password(signed(change, &self.token)).await.unwrap();
    }

    pub(crate) async fn delete_user(&mut self, name: &str) {
        let delete = AuthUserDeleteRequest { name: name.to_owned() };
        self.auth.user_delete(signed(delete, &self.token)).await.unwrap();
    }

    pub(crate) async fn enable(&mut self) {
        self.auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        self.token = self.log_in("root").await;
    }

    pub(crate) async fn log_in(&mut self, name: &str) -> String {
        let request = AuthenticateRequest { name: name.to_owned(), password: format!("{name}pw") };
        self.auth.authenticate(request).await.unwrap().into_inner().token
    }
}

/// Grants a lease with this id.
pub(crate) async fn grant_lease(channel: &Channel, id: i64, ttl: i64) {
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { ttl, id }).await.unwrap();
}
