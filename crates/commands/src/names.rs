//! Resolves the names of members and backends that an operator gives.

use std::net::Ipv4Addr;

use anyhow::bail;
use phalanx_admin::{BackendKey, MemberNames, Members, Services};
use phalanx_config::shown;

use crate::client::{Client, Request};

/// Returns the members' names. Output has IDs instead if the daemon does not list them.
pub(crate) async fn of_members(client: &Client) -> MemberNames {
    client
        .call::<Members>(Request::get("/v1/members"))
        .await
        .map(|members| members.names())
        .unwrap_or_default()
}

/// Returns the ID that a member's name stands for. As in the configuration, an ID may be written as an IPv4 address.
pub(crate) async fn member(client: &Client, text: &str) -> anyhow::Result<u32> {
    match text.parse().ok().or_else(|| text.parse().ok().map(Ipv4Addr::to_bits)) {
        Some(id) => Ok(id),
        None => member_named(&client.call(Request::get("/v1/members")).await?, text),
    }
}

fn member_named(members: &Members, name: &str) -> anyhow::Result<u32> {
    let current = || members.members.iter().map(|member| (member.id, &member.name));
    let mut found: Vec<u32> =
        current().filter(|(_, own)| own.eq_ignore_ascii_case(name)).map(|(id, _)| id).collect();
    if found.is_empty() {
        found.extend(
            members.lost.iter().filter(|lost| lost.name.eq_ignore_ascii_case(name)).map(|lost| lost.id),
        );
    }
    match found[..] {
        [id] if !name.is_empty() => Ok(id),
        [_, _, ..] if !name.is_empty() => {
            bail!("several members are named {}: give the ID, which `phalanx members` shows", shown(name))
        }
        _ => {
            let names = members.names();
            let all: Vec<String> = current().map(|(id, _)| names.label(id)).collect();
            bail!("unknown member {}; current members: {}", shown(name), all.join(", "))
        }
    }
}

/// Keeps only the services called `name`, and fails if there is none.
pub(crate) fn retain_service(services: &mut Services, name: &str) -> anyhow::Result<()> {
    services.services.retain(|service| service.is_called(name));
    if services.services.is_empty() {
        bail!("there is no service {}: `phalanx services` lists them", shown(name));
    }
    Ok(())
}

/// Returns the backend that an address or a name stands for. A name is looked up in `service`, or else in all services.
pub(crate) async fn backend(
    client: &Client,
    service: Option<&str>,
    text: &str,
) -> anyhow::Result<BackendKey> {
    if let Ok(key) = text.parse() {
        return Ok(key);
    }
    let mut services: Services = client.call(Request::get("/v1/services")).await?;
    if let Some(name) = service {
        retain_service(&mut services, name)?;
    }
    let all = services.services.iter().flat_map(|service| &service.backends);
    let named = all.filter(|one| one.name.as_deref() == Some(text));
    let keys: Vec<BackendKey> = named.map(phalanx_admin::BackendStatus::key).collect();
    match keys[..] {
        [] => {
            let of = service.map(|name| format!(" in service {}", shown(name))).unwrap_or_default();
            bail!(
                "{} is neither an address nor a backend's name{of}: `phalanx services` lists them",
                shown(text)
            )
        }
        [first, ..] if keys.iter().all(|key| *key == first) => Ok(first),
        [first, ..] if keys.iter().all(|key| key.address == first.address) => Ok(first.address.into()),
        _ => bail!("backends on several addresses are named {}: give the address", shown(text)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::{AdminSource as _, MemberStatus};
    use phalanx_testkit::admin::Fake;

    use super::*;

    #[tokio::test]
    async fn name_must_belong_to_one_member() {
        let mut members = Arc::new(Fake { ready: true }).members().await;
        assert_eq!(member_named(&members, "LB1").ok(), Some(1));
        let unknown = member_named(&members, "lb9").unwrap_err().to_string();
        assert_eq!(unknown, "unknown member lb9; current members: lb1");
        assert!(member_named(&members, "").is_err(), "the lost member has no name");
        members.members.push(MemberStatus { id: 3, ..members.members[0].clone() });
        assert!(member_named(&members, "lb1").unwrap_err().to_string().starts_with("several members"));
    }
}
