//! JetStream on both sides of leafnodes, without replicas.

use crate::topology::{Topology, run};

#[test]
#[ignore = "long"]
fn mirrors_and_sources_of_a_leafnode_stream_resume_after_a_reconnect() {
    run(r#"let from {"name":"EDGE","external":{"api":"$JS.edge.API"}}
        start H hub jetstream=hub
        line P H.leaf
        start L remote=P jetstream=edge
        start M remote=H jetstream=other
        request L $JS.API.STREAM.CREATE.EDGE {"name":"EDGE","subjects":["e"]} => config
        store L e one => seq=1
        request H $JS.edge.API.INFO => streams=1
        request H $JS.API.STREAM.CREATE.M {"name":"M","mirror":%from} => config
        request H $JS.API.STREAM.CREATE.S {"name":"S","sources":[%from]} => config
        request H $JS.API.STREAM.INFO.M => state.messages=1
        request H $JS.API.STREAM.INFO.S => state.messages=1
        # Another domain that comes and goes disturbs nothing.
        restart M
        leafs H=2
        reload L leafnodes jetstream=edge
        leafs H=1
        store L e two => seq=2
        reload L remote=P jetstream=edge
        request H $JS.API.STREAM.INFO.M => state.messages=2
        request H $JS.API.STREAM.INFO.S => state.messages=2
        cut P
        store L e three => seq=3
        request H $JS.API.STREAM.INFO.M => state.messages=3 state.last_seq=3
        request H $JS.API.STREAM.INFO.S => state.messages=3 state.last_seq=3"#);
}

#[test]
fn a_server_without_streams_passes_requests_to_its_default_domain() {
    run(r#"let with account=X{jetstream: enabled} accounts=SYS
        start H hub jetstream=hub %with
        start L remote=x@H{account: X} accounts=X,SYS {default_js_domain { X: hub }}
        request L/x $JS.API.STREAM.CREATE.S {"name":"S"} => config.name=S
        request H/x $JS.API.STREAM.INFO.S => config.name=S
        start H hub jetstream %with {default_js_domain { X: "" }}
        start L remote=x@H{account: X} accounts=X,SYS {default_js_domain { X: "" }}
        request L/x $JS.API.STREAM.CREATE.T {"name":"T"} => config.name=T
        start H hub jetstream %with
        start L remote=x@H{account: X} jetstream %with
        ours L log L name that in the client
        request H/x $JS.API.STREAM.CREATE.U {"name":"U"} => *#1
        request L/x $JS.API.INFO => *#1 *.streams=0
        fail F jetstream=own %with {default_js_domain { X: hub }} => default_js_domain contains account name "X" with enabled JetStream"#);
}

#[test]
fn an_imported_jetstream_domain_api_is_reachable_through_a_chain_of_leafnodes() {
    run(r#"let accounts accounts=SYS \
            account=IN{jetstream: enabled, exports: [{ service: foo }, { service: "_INBOX.>" }, { service: "$JS.edge.API.>", response_type: stream }]} \
            account=U{imports: [{ service: { account: IN, subject: foo } }, { service: { account: IN, subject: "_INBOX.>" } }, \
                { service: { account: IN, subject: "$JS.edge.API.>" }, to: "edge.>" }]}
        start H hub %accounts
        start L remote=in@H{account: IN} jetstream=edge %accounts
        start M hub remote=u@H
        start N remote=M
        request L/u edge.STREAM.CREATE.S {"name":"S","subjects":["foo"]} => config.name=S
        store L/u foo one => seq=1
        request N edge.STREAM.INFO.S => state.messages=1
        request N foo two => stream=S"#);
}

#[test]
fn reloaded_mappings_to_stream_subjects_apply_to_publishes_from_leafnodes() {
    run(r#"start H hub jetstream=hub {mappings { in: "s.one" }}
        start L remote=H
        request H $JS.API.STREAM.CREATE.S {"name":"S","subjects":["s.*"]} => config
        request L in x => stream=S
        reload H hub jetstream=hub {mappings { other: "s.two" }}
        request L other x => stream=S
        request L $JS.hub.API.STREAM.MSG.GET.S {"last_by_subj":"s.two"} => message"#);
}

#[test]
fn removing_a_source_in_another_domain_stops_its_replication() {
    run(r#"let api "external":{"api":"$JS.b.API"}
        start H hub
        start A remote=H jetstream=a
        start B remote=H jetstream=b
        leafs H=2
        request B $JS.API.STREAM.CREATE.X {"name":"X","first_seq":1000000000} => config
        request B $JS.API.STREAM.CREATE.Y {"name":"Y"} => config
        store B X one => seq=1000000000
        request A $JS.b.API.INFO => streams=2
        request A $JS.API.STREAM.CREATE.S {"name":"S","sources":[{"name":"X",%api},{"name":"Y",%api}]} => config
        request A $JS.API.STREAM.CREATE.M {"name":"M","mirror":{"name":"X",%api}} => config
        request A $JS.API.STREAM.INFO.S => state.messages=1
        request A $JS.API.STREAM.UPDATE.S {"name":"S","sources":[{"name":"Y",%api}]} => sources.*#1
        store B X two => seq=1000000001
        request A $JS.API.STREAM.INFO.M => state.first_seq=1000000000 state.messages=2
        store B Y three => seq=1
        request A $JS.API.STREAM.MSG.GET.S {"seq":2} => message.subject=Y
        request A $JS.API.STREAM.INFO.S => state.messages=2"#);
}

#[test]
fn statsz_lists_both_a_hub_and_a_leafnode_that_share_their_server_name_and_domain() {
    run("let with name=SAME jetstream=hub account=X{jetstream: enabled} accounts=SYS
        start H hub %with
        start L remote=x@H{account: X} remote=sys@H{account: SYS} %with
        leafs H,L=2
        sub stats H/sys $SYS.SERVER.*.STATSZ
        event stats server.id=<L.id> server.name=SAME server.domain=hub
        request H/sys $SYS.REQ.SERVER.PING => *#2 *.server.name=SAME *.server.domain=hub");
}

#[test]
fn a_leafnode_reconnect_does_not_recreate_the_source_consumers_of_other_domains() {
    let mut topology = Topology::default();
    topology.run(
        r#"start H hub jetstream=hub
        start L remote=H jetstream=l
        start M remote=H jetstream=m
        request H $JS.l.API.STREAM.CREATE.L {"name":"L"} => config
        request H $JS.m.API.STREAM.CREATE.M {"name":"M"} => config
        request H $JS.API.STREAM.CREATE.S {"name":"S","sources":[ \
            {"name":"L","external":{"api":"$JS.l.API"}},{"name":"M","external":{"api":"$JS.m.API"}}]} => config
        store L L one => seq
        store M M one => seq
        request H $JS.API.STREAM.INFO.S => sources.[name:L].lag=0 sources.[name:L].active>0 state.messages>1"#,
    );
    // Count the API requests to detect whether the source creates its consumer again.
    let requests =
        |topology: &Topology| topology.server("L").monitor("/jsz")["api"]["total"].as_u64();
    let before = requests(&topology).expect("a count");
    topology.run(
        "reload M leafnodes jetstream=m
        leafs H=1
        store M M two => seq
        reload M remote=H jetstream=m
        request H $JS.API.STREAM.INFO.S => state.messages>2",
    );
    assert_eq!(requests(&topology), Some(before));
}

#[test]
fn servers_with_one_name_in_different_domains_both_keep_their_jetstream() {
    run(r#"let with name=SAME account=X{jetstream: enabled} accounts=SYS
        start H hub jetstream=hub %with
        start L remote=x@H{account: X} remote=sys@H{account: SYS} jetstream=edge %with
        leafs H,L=2
        sub stats H/sys $SYS.SERVER.*.STATSZ
        event stats server.id=<L.id> server.name=SAME server.domain=edge
        request H/sys $SYS.REQ.SERVER.PING => *#2 *.server.name=SAME
        request H/x $JS.API.STREAM.CREATE.S {"name":"S"} => config
        request L/x $JS.API.INFO => *#1 *.domain=edge *.streams=0
        request L/x $JS.hub.API.INFO => streams=1"#);
}

#[test]
fn a_pull_request_crosses_an_import_on_each_side_of_a_leafnode() {
    run(r#"let next $JS.hub.API.CONSUMER.MSG.NEXT
        start H hub jetstream=hub \
            account=JS{jetstream: enabled, exports: [{ service: "$JS.API.CONSUMER.MSG.NEXT.>", response: stream }]} \
            account=IU{imports: [{ service: { account: JS, subject: "$JS.API.CONSUMER.MSG.NEXT.*.*" } }]}
        start L remote=iu@H{account: X} account=X{exports: [{ service: "%next.>", response: stream }]} \
            account=Y{imports: [{ service: { account: X, subject: "%next.*.*" } }]}
        request H/js $JS.API.STREAM.CREATE.S {"name":"S"} => config
        request H/js $JS.API.CONSUMER.CREATE.S.c {"stream_name":"S","config":{"durable_name":"c"}} => name=c
        request L/y %next.S.c {"no_wait":true} => _header~404
        store H/js S 1 => seq=1
        store H/js S 2 => seq=2
        client y L/y
        y> SUB in 1
        y> PUB %next.S.c in 1|2
        y~ |1
        y~ |2
        y> PUB %next.S.c in 22|{"expires":2000000000}
        request H/js $JS.API.CONSUMER.INFO.S.c => num_waiting=1
        y> UNSUB 1
        request H/js $JS.API.CONSUMER.INFO.S.c => num_waiting=0"#);
}

#[test]
fn a_push_consumer_on_a_leafnode_delivers_to_a_client_across_the_hubs_gateway() {
    run(r#"start A gateway=A accounts=SYS,X
        start B gateway=B:A hub accounts=SYS,X
        start L remote=x@B jetstream
        request L $JS.API.STREAM.CREATE.S {"name":"S"} => config
        store L S one => seq=1
        gateways A,B=1/1
        interest A S 1
        store A/x S two => seq=2
        client a A/x
        a> SUB push 1
        request L $JS.API.CONSUMER.CREATE.S.c {"stream_name":"S","config":{"durable_name":"c","deliver_subject":"push"}} => name=c
        a~ MSG S 1 $JS.ACK.S.c.1.1.1.
        a~ MSG S 1 $JS.ACK.S.c.1.2.2."#);
}

/// Each server that has the import makes one more copy.
#[test]
#[ignore = "long"]
fn each_importing_server_in_a_chain_duplicates_a_message_but_a_mirror_stores_it_once() {
    run(r#"let accounts account=F{jetstream: enabled, exports: [{ stream: "F.>" }]} \
            account=T{jetstream: enabled, imports: [{ stream: { account: F, subject: "F.>" } }]}
        start CLOUD hub jetstream=cloud %accounts
        start EU remote=f@CLOUD{account: F} remote=t@CLOUD{account: T} jetstream=eu %accounts
        start AP hub remote=f@CLOUD{account: F} remote=t@CLOUD{account: T} jetstream=ap %accounts
        start CN remote=f@AP{account: F} remote=t@AP{account: T} jetstream=cn %accounts
        sub f CN/f F.EU.>
        sub t CN/t F.EU.>
        pub EU/f F.EU.data => f t t t t
        request CLOUD/f $JS.API.STREAM.CREATE.S {"name":"S"} => config
        interest CN,EU S 1
        store CN/f S one => seq=1
        request CN/f $JS.cloud.API.INFO => streams=1
        request CN/f $JS.API.STREAM.CREATE.M {"name":"M","mirror":{"name":"S","external":{"api":"$JS.cloud.API"}}} => config
        store EU/f S two => seq=2
        request CN/f $JS.API.STREAM.INFO.M => state.messages=2 state.last_seq=2"#);
}

#[test]
fn deny_lists_of_a_remote_do_not_grow_when_the_leafnode_reconnects() {
    run(r#"start H hub jetstream=hub accounts=SYS
        start L remote=sys@H{account: SYS, deny_exports: [secret]} jetstream=edge accounts=SYS
        leafs L=1
        restart H
        leafs H=1
        see L /varz leaf.remotes.*.deny.exports.*#1"#);
}
