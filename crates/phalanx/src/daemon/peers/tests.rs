use super::*;

struct Side {
    peers: Peers,
    events: mpsc::Receiver<PeerEvent>,
    peer: Peer,
}

fn side(id: u32) -> Side {
    let identity = TlsIdentity::generate().unwrap();
    let (sender, events) = mpsc::channel(1024);
    let peers = Peers::start(MemberId(id), &identity, "127.0.0.1:0".parse().unwrap(), sender).unwrap();
    let address = peers.0.endpoint.local_addr().unwrap();
    Side { peers, events, peer: Peer { id: MemberId(id), address, fingerprint: identity.fingerprint() } }
}

async fn next(side: &mut Side) -> PeerEvent {
    tokio::time::timeout(Duration::from_secs(10), side.events.recv())
        .await
        .expect("an event in time")
        .unwrap()
}

async fn connected(side: &mut Side) -> ConnectionNumber {
    loop {
        if let PeerEvent::Connected(_, link) = next(side).await {
            return link;
        }
    }
}

#[tokio::test]
async fn one_connection_carries_frames_and_requests_both_ways() {
    let (mut a, mut b) = (side(1), side(2));
    a.peers.set_peers(std::slice::from_ref(&b.peer));
    b.peers.set_peers(std::slice::from_ref(&a.peer));
    let (to_b, to_a) = (connected(&mut a).await, connected(&mut b).await);
    a.peers.send(MemberId(2), to_b, b"to b".to_vec());
    b.peers.send(MemberId(1), to_a, b"to a".to_vec());
    assert!(
        matches!(next(&mut b).await, PeerEvent::Frame(MemberId(1), link, bytes) if link == to_a && bytes == b"to b")
    );
    assert!(
        matches!(next(&mut a).await, PeerEvent::Frame(MemberId(2), link, bytes) if link == to_b && bytes == b"to a")
    );

    // Either side can send requests, although only the lower ID dials.
    let asking = b.peers.clone();
    let answer = tokio::spawn(async move {
        asking.request(MemberId(1), b"question", REQUEST_TIMEOUT, MAX_FRAME_BYTES).await
    });
    match next(&mut a).await {
        PeerEvent::Request { from, body, reply } => {
            assert_eq!((from, body.as_slice()), (MemberId(2), &b"question"[..]));
            reply.send(b"answer".to_vec()).unwrap();
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(answer.await.unwrap().unwrap(), b"answer");
}

#[tokio::test]
async fn lost_connection_is_reported_and_redialled_as_a_new_link() {
    let (mut a, mut b) = (side(1), side(2));
    a.peers.set_peers(std::slice::from_ref(&b.peer));
    b.peers.set_peers(std::slice::from_ref(&a.peer));
    let first = connected(&mut a).await;
    connected(&mut b).await;
    b.peers.reset(MemberId(1));
    assert!(matches!(next(&mut a).await, PeerEvent::Disconnected(MemberId(2), link) if link == first));
    let second = connected(&mut a).await;
    assert_ne!(first, second);
    // Data for the closed link must not be sent on the new one.
    a.peers.send(MemberId(2), first, b"old".to_vec());
    a.peers.send(MemberId(2), second, b"new".to_vec());
    connected(&mut b).await;
    assert!(matches!(next(&mut b).await, PeerEvent::Frame(MemberId(1), _, bytes) if bytes == b"new"));
}

#[tokio::test]
async fn client_with_unknown_certificate_gets_no_stream() {
    let (a, mut b) = (side(1), side(2));
    // b expects a different certificate for a, so it never accepts a's stream.
    let unknown = Peer { fingerprint: [7; 32], ..a.peer.clone() };
    a.peers.set_peers(std::slice::from_ref(&b.peer));
    b.peers.set_peers(&[unknown]);
    let event = tokio::time::timeout(Duration::from_secs(3), b.events.recv()).await;
    assert!(event.is_err(), "{event:?}");
}

#[tokio::test]
async fn server_with_wrong_certificate_gets_no_stream() {
    let (mut a, mut b) = (side(1), side(2));
    let impostor = Peer { fingerprint: [7; 32], ..b.peer.clone() };
    a.peers.set_peers(&[impostor]);
    b.peers.set_peers(std::slice::from_ref(&a.peer));
    let event = tokio::time::timeout(Duration::from_secs(1), a.events.recv()).await;
    assert!(event.is_err(), "{event:?}");
    assert!(b.events.try_recv().is_err());
}

/// Returns how many bytes `from` can send to `b` on a new connection.
async fn bytes_accepted(from: &Side, b: &Side) -> usize {
    let connection = from.peers.0.endpoint.connect(b.peer.address, "phalanx").unwrap().await.unwrap();
    let sent = Arc::new(AtomicU64::new(0));
    let (mut streams, count) = (Vec::new(), Arc::clone(&sent));
    let write = async {
        // Keep opening streams for as long as there is credit.
        while let Ok((mut send, receive)) = connection.open_bi().await {
            let count = Arc::clone(&count);
            streams.push(receive);
            tokio::spawn(async move {
                send.write_all(&[REQUEST]).await?;
                while count.load(Ordering::Relaxed) < 4 << 20 {
                    let written = send.write(&[0; 4096]).await?;
                    count.fetch_add(written as u64, Ordering::Relaxed);
                }
                Ok::<_, quinn::WriteError>(())
            });
        }
    };
    // Stop before the server gives up waiting for the client's fingerprint.
    let _ = tokio::time::timeout(Duration::from_millis(1500), write).await;
    sent.load(Ordering::Relaxed) as usize
}

#[tokio::test]
async fn unauthenticated_connection_has_a_small_window() {
    let (a, b) = (side(1), side(2));
    let unknown = bytes_accepted(&a, &b).await;
    assert!(unknown <= UNAUTHENTICATED_WINDOW as usize, "{unknown} bytes");
    b.peers.set_peers(std::slice::from_ref(&a.peer));
    let peer = bytes_accepted(&a, &b).await;
    assert!(peer > 10 * UNAUTHENTICATED_WINDOW as usize, "{peer} bytes");
}

/// Waits until no unauthenticated connection holds a permit.
async fn all_free(permits: &Semaphore) {
    let free = async {
        while permits.available_permits() < MAX_UNAUTHENTICATED {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), free).await.expect("all permits are released");
}

#[tokio::test]
async fn unauthenticated_connections_are_limited() {
    let (a, b) = (side(1), side(2));
    let dial = || a.peers.0.endpoint.connect(b.peer.address, "phalanx").unwrap();
    let permits = &b.peers.0.unauthenticated;
    let all = Arc::clone(permits).try_acquire_many_owned(MAX_UNAUTHENTICATED as u32).unwrap();
    assert!(dial().await.is_err(), "no permit is left");
    drop(all);
    let unknown = dial().await.expect("a permit");
    assert_eq!(permits.available_permits(), MAX_UNAUTHENTICATED - 1);
    // An unrecognized client is disconnected, and a recognized one releases its permit.
    unknown.closed().await;
    all_free(permits).await;
    b.peers.set_peers(std::slice::from_ref(&a.peer));
    let peer = dial().await.unwrap();
    all_free(permits).await;
    assert!(peer.close_reason().is_none());
}
