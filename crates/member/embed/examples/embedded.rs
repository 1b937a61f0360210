//! Runs a member until Enter is pressed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = embed::Config::local("embedded.etcd")?;
    config.member.quota_bytes = 1 << 30;
    let member = embed::start(config)?;
    member.wait_until_ready()?;
    println!("any etcd client can connect to {}", member.client_urls()[0]);
    std::io::stdin().read_line(&mut String::new())?;
    Ok(member.stop()?)
}
