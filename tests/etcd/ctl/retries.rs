//! Refusals after which both programs send a write again.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use tonic::Status;

#[test]
#[ignore = "needs etcd"]
fn a_write_is_retried_after_a_role_change_unless_its_token_is_fixed() -> Result<()> {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    async fn refuse<B>(_: http::Request<B>) -> Result<http::Response<tonic::body::Body>> {
        let status = match CALLS.fetch_add(1, Ordering::Relaxed) {
            2 => Status::unknown("the third attempt"),
            _ => Status::invalid_argument(api::Error::AuthOldRevision.message()),
        };
        Ok(status.into_http())
    }

    let (_runtime, endpoint) = crate::stub::serve(refuse)?;
    let folder = tempfile::tempdir()?;
    for program in [tests::etcd_binaries().join("etcdctl"), crate::client::link(folder.path(), "etcdctl")?] {
        for (token, expected) in
            [(Some("--auth-jwt-token=old"), "auth store is old\n"), (None, "third attempt\n")]
        {
            CALLS.store(0, Ordering::Relaxed);
            let words = ["put", "key", "value", "--dial-timeout=1m", "--command-timeout=1m", "--endpoints"];
            let output = Command::new(&program).args(words).arg(&endpoint).args(token).output()?;
            let printed = String::from_utf8(output.stderr)?;
            ensure!(printed.ends_with(expected), "{}: {printed}", program.display());
        }
    }
    Ok(())
}
