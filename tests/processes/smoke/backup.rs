//! A backup and its restore, by the commands that an operator types.

use std::process::Command;

use anyhow::Result;
use etcd_client::PutOptions;
use tests::{Cluster, Plan};

use crate::{all_keys, client, revision};

#[tokio::test]
async fn a_backup_of_one_member_is_restored_to_three() -> Result<()> {
    let old = Cluster::start(Plan::of(1)).await?;
    let mut writer = client(&old, 0).await?;
    for number in 0..20 {
        writer.put(format!("key/{}", number % 8), number.to_string(), None).await?;
    }
    let lease = writer.lease_grant(3_600, None).await?.id();
    writer.put("leased", "", Some(PutOptions::new().with_lease(lease))).await?;
    let last = revision(writer.delete("key/3", None).await?.header())?;
    let saved = all_keys(&mut writer).await?;
    assert_eq!(saved.len(), 8);

    let backup = old.directory().join("backup.db");
    let mut save = Command::new(tests::binary());
    save.env_clear().args(["ctl", "--dial-timeout=1m", "--endpoints", &old.endpoint(0)]);
    testkit::output(save.args(["snapshot", "save"]).arg(&backup));
    writer.put("key/0", "after the backup", None).await?;

    let mut new = Cluster::prepare(Plan::of(3))?;
    new.indexes().try_for_each(|index| new.restore(index, &backup, &[]))?;
    new.indexes().try_for_each(|index| new.start_member(index))?;
    new.ready().await?;
    for index in new.indexes() {
        assert_eq!(all_keys(&mut client(&new, index).await?).await?, saved, "member {index}");
    }
    let mut writer = client(&new, 0).await?;
    assert_eq!(writer.lease_time_to_live(lease, None).await?.granted_ttl(), 3_600);
    assert_eq!(revision(writer.put("next", "", None).await?.header())?, last + 1);
    Ok(())
}
