PRAGMA application_id = 1464157780;
PRAGMA user_version = 3;
BEGIN TRANSACTION;
CREATE TABLE attachment (container TEXT NOT NULL, ifname TEXT NOT NULL, ident TEXT NOT NULL, network TEXT NOT NULL, bridge TEXT NOT NULL, host_ifname TEXT NOT NULL, mac TEXT NOT NULL, mtu INTEGER NOT NULL, hairpin INTEGER NOT NULL, multicast_route INTEGER NOT NULL, addresses TEXT NOT NULL, routes TEXT NOT NULL, netns TEXT NOT NULL, netns_device INTEGER NOT NULL, netns_inode INTEGER NOT NULL, label TEXT NOT NULL, memo TEXT NOT NULL, made_at_s REAL NOT NULL, under_way TEXT, PRIMARY KEY (container, ifname)) STRICT, WITHOUT ROWID;
INSERT INTO "attachment" VALUES('4dae568753da49a27379fe391884c7a68c4a51de9b8419efd4b948c17d2fc7a2','ethwe0','docker:9466a8421be5','docker:f74fe556eefeeaa6c5d89826d7c9a0e94b3f5d1b0eeba062d5e67b6fc8d9ad68','weave','vethwepl6fece07','8e:76:f5:c8:28:1e',1300,1,0,'10.32.3.7/24 fd00:32::a20:307/120','','/var/run/docker/netns/a25277c99c78',7,4026532385,'db','',1.79878298815690374377e+09,NULL);
INSERT INTO "attachment" VALUES('9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888','eth1','9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888:eth1','','br1','vethwepl4e1b274','fe:8f:da:96:62:f6',1500,1,1,'10.62.0.1/24','','/proc/657/ns/net',7,4026532970,'job','',1798783000.4611,NULL);
INSERT INTO "attachment" VALUES('9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888','ethwe','9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888','','br2','vethwepl1efdf58','ea:9e:1a:20:c4:10',1500,1,1,'10.60.1.77/24','','/proc/657/ns/net',7,4026532970,'job','',1.79878299914925646784e+09,NULL);
INSERT INTO "attachment" VALUES('blue','ethwe','blue','','weave','vethwepl3d0c0d3','56:67:8b:0d:01:66',1414,1,1,'10.32.6.2/24 fd00:32::a20:602/120','','/var/run/netns/blue',7,4026532834,'','',1.79878299503734731673e+09,NULL);
INSERT INTO "attachment" VALUES('ended','eth0','ended','net-ended','weave','vethwepl06ac209','5a:a3:a6:e2:7e:0a',1414,1,0,'10.45.156.37/22 fd00:32::a2d:9c25/118','0.0.0.0/0@10.45.156.36 ::/0@fd00:32::a2d:9c24','/run/netns/ended',7,4026532513,'','{"ipam_type":"","sandbox":"/run/netns/ended","gateway":"10.45.156.36","gateway6":"fd00:32::a2d:9c24","gateways":{},"dns":{"nameservers":["10.45.156.36","fd00:32::a2d:9c24"],"search":["weave.local."]},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false}',1.79878299162042236325e+09,NULL);
INSERT INTO "attachment" VALUES('f35ecc1e694e510303497553e0d3948144dd1226725c94cd2f0a4723355393c3','ethwe','f35ecc1e694e510303497553e0d3948144dd1226725c94cd2f0a4723355393c3','','weave','vethweplf4b1252','e2:8f:57:ab:e4:c1',1350,1,1,'10.32.0.3/12 fd00:32::a20:3/108','','/proc/584/ns/net',7,4026532903,'web','',1.79878299848600888251e+09,NULL);
INSERT INTO "attachment" VALUES('local','eth0','local','net-local','br2','vethwepl7c50d21','d6:05:25:fd:87:2d',1500,1,0,'10.60.1.2/24 fd00:60::2/64','0.0.0.0/0@10.60.1.3','/run/netns/local',7,4026532643,'','{"ipam_type":"host-local","sandbox":"/run/netns/local","gateway":"10.60.1.3","gateway6":"","gateways":{"10.60.1.2/24":"10.60.1.1","fd00:60::2/64":"fd00:60::1"},"dns":{},"pod":{},"names":[],"folder":"/run/h1/networks/net-local","ports":[],"ports6":[],"routed_here":false}',1.79878299334096598618e+09,NULL);
INSERT INTO "attachment" VALUES('published','eth0','published','podman','weave','vethweplb859a71','12:41:06:70:91:98',1414,1,0,'10.32.4.1/24 fd00:32::a20:401/120','0.0.0.0/0@10.32.0.1 ::/0@fd00:32::a20:1','/run/netns/published',7,4026532448,'published','{"ipam_type":"","sandbox":"/run/netns/published","gateway":"10.32.0.1","gateway6":"fd00:32::a20:1","gateways":{},"dns":{},"pod":{"K8S_POD_NAME":"published"},"names":["published"],"folder":"","ports":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"ports6":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"routed_here":true}',1.79878299088916325564e+09,NULL);
INSERT INTO "attachment" VALUES('side','eth0','side','net-side','br1','vethweplb2f0925','c6:51:58:21:db:6f',1500,1,0,'10.32.5.2/24 fd00:32::a20:502/120','0.0.0.0/0@10.32.5.1 ::/0@fd00:32::a20:501','/run/netns/side',7,4026532578,'','{"ipam_type":"","sandbox":"/run/netns/side","gateway":"10.32.5.1","gateway6":"fd00:32::a20:501","gateways":{},"dns":{},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false}',1.79878299242169022555e+09,NULL);
CREATE TABLE ipam_owned (address INTEGER PRIMARY KEY, prefix_len INTEGER NOT NULL, ident TEXT NOT NULL, is_container INTEGER NOT NULL, position INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_owned" VALUES(167903489,24,'weave:expose',0,2);
INSERT INTO "ipam_owned" VALUES(169869313,12,'weave:expose',0,0);
INSERT INTO "ipam_owned" VALUES(169869314,12,'foreign',0,10);
INSERT INTO "ipam_owned" VALUES(169869315,12,'f35ecc1e694e510303497553e0d3948144dd1226725c94cd2f0a4723355393c3',0,14);
INSERT INTO "ipam_owned" VALUES(169870087,24,'docker:9466a8421be5',0,3);
INSERT INTO "ipam_owned" VALUES(169870116,24,'weave:network',0,4);
INSERT INTO "ipam_owned" VALUES(169870334,24,'weave:expose',0,1);
INSERT INTO "ipam_owned" VALUES(169870337,24,'published',0,5);
INSERT INTO "ipam_owned" VALUES(169870593,24,'weave:expose:br1',0,8);
INSERT INTO "ipam_owned" VALUES(169870594,24,'side',0,9);
INSERT INTO "ipam_owned" VALUES(169870849,24,'weave:gateway',0,11);
INSERT INTO "ipam_owned" VALUES(169870850,24,'blue',0,12);
INSERT INTO "ipam_owned" VALUES(170761252,22,'weave:network',0,6);
INSERT INTO "ipam_owned" VALUES(170761253,22,'ended',0,7);
INSERT INTO "ipam_owned" VALUES(171704653,24,'9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888',0,15);
INSERT INTO "ipam_owned" VALUES(171835393,24,'9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888:eth1',0,16);
CREATE TABLE ipam_ring (token INTEGER PRIMARY KEY, peer INTEGER NOT NULL, version INTEGER NOT NULL, free INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_ring" VALUES(169869312,226503690289153,11,524277);
INSERT INTO "ipam_ring" VALUES(170393600,226507985256450,2,367616);
INSERT INTO "ipam_ring" VALUES(170761216,226503690289153,2,510);
INSERT INTO "ipam_ring" VALUES(170761728,226503690289153,0,512);
INSERT INTO "ipam_ring" VALUES(170762240,226507985256450,0,155648);
CREATE TABLE ipam_seed (position INTEGER PRIMARY KEY, peer INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_seed" VALUES(0,226503690289153);
INSERT INTO "ipam_seed" VALUES(1,226507985256450);
CREATE TABLE peer (position INTEGER PRIMARY KEY, text TEXT NOT NULL UNIQUE) STRICT;
INSERT INTO "peer" VALUES(0,'10.99.0.2');
CREATE TABLE setting (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;
INSERT INTO "setting" VALUES('name','ce:01:00:00:00:01');
INSERT INTO "setting" VALUES('bridge','weave');
INSERT INTO "setting" VALUES('ipam_name','ce:01:00:00:00:01');
INSERT INTO "setting" VALUES('ipam_range','10.32.0.0/12');
INSERT INTO "setting" VALUES('boot','00000000-0000-4000-8000-000000000000');
INSERT INTO "setting" VALUES('cni-inherited-networks','');
INSERT INTO "setting" VALUES('docker-network:e04023af6c8eb2bf2a8c1825745690d57644e52122c7425f26022307a5bc55d8','{"multicast":true,"mtu":null,"gateways":[],"gateways6":[],"ipv6":true,"name":"weave","subnet":"10.32.0.0/12","ip_range":"","tokens":[],"internal":false,"inherited":false,"dockers_ipam":false}');
INSERT INTO "setting" VALUES('container_mtu','1414');
INSERT INTO "setting" VALUES('names:weave:expose','other
gate.weave.local. 10.32.0.1
gate.weave.local. fd00:32::a20:1');
INSERT INTO "setting" VALUES('ipam_fixed','[169870334,169870087,169870849,169870850]');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e332e302f3234','lcQGzgEAAAABAqwxMC4zMi4zLjAvMjTPAAABos/SLtrENoSmc3VibmV0ks4KIAMAGKZtZW1iZXKjYXBwpnJhbmdlc5GSzgogAwDOCiAD/6dnYXRld2F5ww==');
INSERT INTO "setting" VALUES('neighbours','ce:02:00:00:00:02 10.99.0.2:6783');
INSERT INTO "setting" VALUES('exposed','{"10.32.3.254/24":false,"fd00:99::1/64":true}');
INSERT INTO "setting" VALUES('names:weave:extern','other
printer.weave.local. 192.0.2.7
printer.weave.local. 2001:db8::7');
INSERT INTO "setting" VALUES('docker-network:f74fe556eefeeaa6c5d89826d7c9a0e94b3f5d1b0eeba062d5e67b6fc8d9ad68','{"multicast":false,"mtu":1300,"gateways":["10.32.3.254/24"],"gateways6":["fd00:32::a20:3fe/120"],"ipv6":true,"name":"app","subnet":"10.32.3.0/24","ip_range":"","tokens":[],"internal":false,"inherited":false,"dockers_ipam":false}');
INSERT INTO "setting" VALUES('networks:own:10.32.3.0/24 app','{"claim":{"settings":{"name":"app","subnet":[169870080,24],"gateway":169870334},"created":1798782987988,"nick":"h1"},"users":["docker:f74fe556eefeeaa6c5d89826d7c9a0e94b3f5d1b0eeba062d5e67b6fc8d9ad68"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e332e302f323420617070','lcQGzgEAAAABAbAxMC4zMi4zLjAvMjQgYXBwzwAAAaLP0i7axEiDqHNldHRpbmdzg6RuYW1lo2FwcKZzdWJuZXSSzgogAwAYp2dhdGV3YXnOCiAD/qdjcmVhdGVkzwAAAaLP0i7UpG5pY2uiaDE=');
INSERT INTO "setting" VALUES('names:4dae568753da49a27379fe391884c7a68c4a51de9b8419efd4b948c17d2fc7a2','attached
alias 4dae568753da 10.32.3.7
alias 4dae568753da fd00:32::a20:307
db.weave.local. 10.32.3.7
db.weave.local. fd00:32::a20:307
by-endpoint
primary db.weave.local.');
INSERT INTO "setting" VALUES('networks:own:10.32.4.0/24 podman','{"claim":{"settings":{"name":"podman","subnet":[169870336,24],"isolated":false},"created":1798782990872,"nick":"h1"},"users":["podman"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e342e302f323420706f646d616e','lcQGzgEAAAABAbMxMC4zMi40LjAvMjQgcG9kbWFuzwAAAaLP0johxEiDqHNldHRpbmdzg6RuYW1lpnBvZG1hbqZzdWJuZXSSzgogBAAYqGlzb2xhdGVkwqdjcmVhdGVkzwAAAaLP0joYpG5pY2uiaDE=');
INSERT INTO "setting" VALUES('names:published','attached
published.weave.local. 10.32.4.1
published.weave.local. fd00:32::a20:401
by-endpoint
primary published.weave.local.');
INSERT INTO "setting" VALUES('networks:own:10.45.156.0/22 net-ended','{"claim":{"settings":{"name":"net-ended","subnet":[170761216,22]},"created":1798782991237,"nick":"h1"},"users":["cni"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e34352e3135362e302f3232206e65742d656e646564','lcQGzgEAAAABAbgxMC40NS4xNTYuMC8yMiBuZXQtZW5kZWTPAAABos/SO47EQYOoc2V0dGluZ3OCpG5hbWWpbmV0LWVuZGVkpnN1Ym5ldJLOCi2cABanY3JlYXRlZM8AAAGiz9I7haRuaWNromgx');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e34352e3135362e302f3232','lcQGzgEAAAABAq4xMC40NS4xNTYuMC8yMs8AAAGiz9I78cQzg6ZzdWJuZXSSzgotnAAWpm1lbWJlcqluZXQtZW5kZWSmcmFuZ2VzkZLOCi2cAM4KLZ//');
INSERT INTO "setting" VALUES('names:ended','attached
ended.weave.local. 10.45.156.37
ended.weave.local. fd00:32::a2d:9c25
primary ended.weave.local.');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e352e302f3234','lcQGzgEAAAABAqwxMC4zMi41LjAvMjTPAAABos/SPfHEGIKmc3VibmV0ks4KIAUAGKd1bm5hbWVkww==');
INSERT INTO "setting" VALUES('gateways','br1=10.32.5.1/24 br2=10.60.1.3/24');
INSERT INTO "setting" VALUES('gateways6','br1=fd00:32::a20:501/120');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e362e302f3234','lcQGzgEAAAABAqwxMC4zMi42LjAvMjTPAAABos/SRofEGIKmc3VibmV0ks4KIAYAGKd1bm5hbWVkww==');
INSERT INTO "setting" VALUES('names:blue','attached
blue.weave.local. 10.32.6.2
blue.weave.local. fd00:32::a20:602
primary blue.weave.local.');
INSERT INTO "setting" VALUES('lasting:f35ecc1e694e510303497553e0d3948144dd1226725c94cd2f0a4723355393c3:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"e2:8f:57:ab:e4:c1","addresses":["10.32.0.3/12","fd00:32::a20:3/108"],"mtu":1350,"hosts":{"own_names":["f35ecc1e694e"],"extra":["mail:192.0.2.25"],"path":"/var/lib/docker/containers/f35ecc1e694e510303497553e0d3948144dd1226725c94cd2f0a4723355393c3/hosts"},"aliases":["shop"],"default_route":true}');
INSERT INTO "setting" VALUES('names:f35ecc1e694e510303497553e0d3948144dd1226725c94cd2f0a4723355393c3','attached
shop.weave.local. 10.32.0.3
shop.weave.local. fd00:32::a20:3
web.weave.local. 10.32.0.3
web.weave.local. fd00:32::a20:3
primary shop.weave.local.');
INSERT INTO "setting" VALUES('lasting:9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"ea:9e:1a:20:c4:10","addresses":["10.60.1.77/24"],"mtu":null,"hosts":null,"aliases":null,"default_route":true}');
INSERT INTO "setting" VALUES('lasting:9ea21e573e48726cffd49182b7f06bc70bd36850a766f3b082f10985fdad2888:eth1','{"origin":{"socket":"/var/run/docker.sock"},"mac":"fe:8f:da:96:62:f6","addresses":["10.62.0.1/24"],"mtu":null,"hosts":null,"aliases":null,"default_route":true}');
INSERT INTO "setting" VALUES('mac-history','{"ring":"536e52135ccb49bd88edd16cd71f46c39ee62784d2735f7b9b2f30a1a542fafc","history":{"unused":[[169869312,169869313],[169869316,169870087],[169870088,169870116],[169870117,169870334],[169870335,169870337],[169870338,169870593],[169870595,169870849],[169870851,170393600],[170761216,170761252],[170761254,170762240]],"derived":[]}}');
COMMIT;
