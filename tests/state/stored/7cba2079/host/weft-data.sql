PRAGMA application_id = 1464157780;
PRAGMA user_version = 3;
BEGIN TRANSACTION;
CREATE TABLE attachment (container TEXT NOT NULL, ifname TEXT NOT NULL, ident TEXT NOT NULL, network TEXT NOT NULL, bridge TEXT NOT NULL, host_ifname TEXT NOT NULL, mac TEXT NOT NULL, mtu INTEGER NOT NULL, hairpin INTEGER NOT NULL, multicast_route INTEGER NOT NULL, addresses TEXT NOT NULL, routes TEXT NOT NULL, netns TEXT NOT NULL, netns_device INTEGER NOT NULL, netns_inode INTEGER NOT NULL, label TEXT NOT NULL, memo TEXT NOT NULL, made_at_s REAL NOT NULL, under_way TEXT, PRIMARY KEY (container, ifname)) STRICT, WITHOUT ROWID;
INSERT INTO "attachment" VALUES('161c3422174764195911f3e5030ccd0501684c202c12b0785756d5612191ee64','eth0','docker:c9efdc1e3019','docker:f81722e6d0b615831a2a1a948a78c0b4605e6fe9116980a753accefb8946b0c7','weave','vethweplc914295','2a:93:a8:c6:20:a0',1300,1,0,'10.32.3.7/24 fd00:32::a20:307/120','','/var/run/docker/netns/3e5be5494814',7,4026532384,'db','',1.79918680196131181717e+09,NULL);
INSERT INTO "attachment" VALUES('blue','ethwe','blue','','weave','vethwepl3d0c0d3','2a:ea:48:99:5b:32',1414,1,1,'10.32.6.2/24 fd00:32::a20:602/120','','/var/run/netns/blue',7,4026532833,'','',1.7991868080177628994e+09,NULL);
INSERT INTO "attachment" VALUES('ended','eth0','ended','net-ended','weave','vethwepl06ac209','b6:48:0e:96:00:a7',1414,1,0,'10.45.156.37/22 fd00:32::a2d:9c25/118','0.0.0.0/0@10.45.156.36 ::/0@fd00:32::a2d:9c24','/run/netns/ended',7,4026532512,'','{"ipam_type":"","sandbox":"/run/netns/ended","gateway":"10.45.156.36","gateway6":"fd00:32::a2d:9c24","gateways":{},"dns":{"nameservers":["10.45.156.36","fd00:32::a2d:9c24"],"search":["weave.local."]},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79918680525339531894e+09,NULL);
INSERT INTO "attachment" VALUES('f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362','eth1','f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362:eth1','','br1','vethweplfcd8cb0','42:03:50:f5:c2:1b',1500,1,1,'10.62.0.1/24','','/proc/710/ns/net',7,4026532969,'job','',1.79918681140876245494e+09,NULL);
INSERT INTO "attachment" VALUES('f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362','ethwe','f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362','','br2','vethwepl1652396','36:ac:8f:d6:66:e3',1500,1,1,'10.60.1.77/24','','/proc/710/ns/net',7,4026532969,'job','',1.79918681078894925114e+09,NULL);
INSERT INTO "attachment" VALUES('f2f6cf8b9f5ba1df4b18971c7076746604d134b8a7e90fd258d62f403a36666e','ethwe','f2f6cf8b9f5ba1df4b18971c7076746604d134b8a7e90fd258d62f403a36666e','','weave','vethwepledc0014','0a:ee:e9:f5:0c:55',1350,1,1,'10.32.0.3/12 fd00:32::a20:3/108','','/proc/635/ns/net',7,4026532902,'web','',1.79918681045663118355e+09,NULL);
INSERT INTO "attachment" VALUES('local','eth0','local','net-local','br2','vethwepl7c50d21','c2:b4:80:1a:6a:78',1500,1,0,'10.60.1.2/24 fd00:60::2/64','0.0.0.0/0@10.60.1.3','/run/netns/local',7,4026532642,'','{"ipam_type":"host-local","sandbox":"/run/netns/local","gateway":"10.60.1.3","gateway6":"","gateways":{"10.60.1.2/24":"10.60.1.1","fd00:60::2/64":"fd00:60::1"},"dns":{},"pod":{},"names":[],"folder":"/run/h1/networks/net-local","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79918680683104252812e+09,NULL);
INSERT INTO "attachment" VALUES('published','eth0','published','podman','weave','vethweplb859a71','b6:c8:38:bd:cc:07',1414,1,0,'10.32.4.1/24 fd00:32::a20:401/120','0.0.0.0/0@10.32.0.1 ::/0@fd00:32::a20:1','/run/netns/published',7,4026532447,'published','{"ipam_type":"","sandbox":"/run/netns/published","gateway":"10.32.0.1","gateway6":"fd00:32::a20:1","gateways":{},"dns":{},"pod":{"K8S_POD_NAME":"published"},"names":["published"],"folder":"","ports":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"ports6":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"routed_here":true,"unique":true}',1.7991868045038983822e+09,NULL);
INSERT INTO "attachment" VALUES('side','eth0','side','net-side','br1','vethweplb2f0925','aa:53:c4:87:01:79',1500,1,0,'10.32.5.2/24 fd00:32::a20:502/120','0.0.0.0/0@10.32.5.1 ::/0@fd00:32::a20:501','/run/netns/side',7,4026532577,'','{"ipam_type":"","sandbox":"/run/netns/side","gateway":"10.32.5.1","gateway6":"fd00:32::a20:501","gateways":{},"dns":{},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79918680589081645014e+09,NULL);
CREATE TABLE ipam_owned (address INTEGER PRIMARY KEY, prefix_len INTEGER NOT NULL, ident TEXT NOT NULL, is_container INTEGER NOT NULL, position INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_owned" VALUES(167903489,24,'weave:expose',0,2);
INSERT INTO "ipam_owned" VALUES(169869313,12,'weave:expose',0,0);
INSERT INTO "ipam_owned" VALUES(169869314,12,'foreign',0,10);
INSERT INTO "ipam_owned" VALUES(169869315,12,'f2f6cf8b9f5ba1df4b18971c7076746604d134b8a7e90fd258d62f403a36666e',0,14);
INSERT INTO "ipam_owned" VALUES(169870087,24,'docker:c9efdc1e3019',0,3);
INSERT INTO "ipam_owned" VALUES(169870116,24,'weave:network',0,4);
INSERT INTO "ipam_owned" VALUES(169870334,24,'weave:expose',0,1);
INSERT INTO "ipam_owned" VALUES(169870337,24,'published',0,5);
INSERT INTO "ipam_owned" VALUES(169870593,24,'weave:expose:br1',0,8);
INSERT INTO "ipam_owned" VALUES(169870594,24,'side',0,9);
INSERT INTO "ipam_owned" VALUES(169870849,24,'weave:gateway',0,11);
INSERT INTO "ipam_owned" VALUES(169870850,24,'blue',0,12);
INSERT INTO "ipam_owned" VALUES(170761252,22,'weave:network',0,6);
INSERT INTO "ipam_owned" VALUES(170761253,22,'ended',0,7);
INSERT INTO "ipam_owned" VALUES(171704653,24,'f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362',0,15);
INSERT INTO "ipam_owned" VALUES(171835393,24,'f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362:eth1',0,16);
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
INSERT INTO "setting" VALUES('installation','/usr/lib/weftnet');
INSERT INTO "setting" VALUES('ipam_name','ce:01:00:00:00:01');
INSERT INTO "setting" VALUES('ipam_range','10.32.0.0/12');
INSERT INTO "setting" VALUES('boot','00000000-0000-4000-8000-000000000000');
INSERT INTO "setting" VALUES('cni-inherited-networks','');
INSERT INTO "setting" VALUES('docker-network:09db7606158d91d68365537ccf79196f9781282bfbd45bc450088ff4a09920bb','{"multicast":true,"mtu":null,"gateways":[],"gateways6":[],"ipv6":true,"name":"weave","subnet":"10.32.0.0/12","ip_range":"","tokens":[],"internal":false,"inherited":false,"dockers_ipam":false,"prefix":"","subnet6":"","replicas":false}');
INSERT INTO "setting" VALUES('container_mtu','1414');
INSERT INTO "setting" VALUES('names:weave:expose','other
gate.weave.local. 10.32.0.1
gate.weave.local. fd00:32::a20:1');
INSERT INTO "setting" VALUES('neighbours','ce:02:00:00:00:02 10.99.0.2:6783');
INSERT INTO "setting" VALUES('ipam_fixed','[169870334,169870087,169870849,169870850]');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e332e302f3234','lcQGzgEAAAABAqwxMC4zMi4zLjAvMjTPAAABoufj5BLENoSmc3VibmV0ks4KIAMAGKZtZW1iZXKjYXBwpnJhbmdlc5GSzgogAwDOCiAD/6dnYXRld2F5ww==');
INSERT INTO "setting" VALUES('exposed','{"10.32.3.254/24":false,"fd00:99::1/64":true}');
INSERT INTO "setting" VALUES('names:weave:extern','other
printer.weave.local. 192.0.2.7
printer.weave.local. 2001:db8::7');
INSERT INTO "setting" VALUES('docker-network:f81722e6d0b615831a2a1a948a78c0b4605e6fe9116980a753accefb8946b0c7','{"multicast":false,"mtu":1300,"gateways":["10.32.3.254/24"],"gateways6":["fd00:32::a20:3fe/120"],"ipv6":true,"name":"app","subnet":"10.32.3.0/24","ip_range":"","tokens":[],"internal":false,"inherited":false,"dockers_ipam":false,"prefix":"","subnet6":"","replicas":false}');
INSERT INTO "setting" VALUES('networks:own:10.32.3.0/24 app','{"claim":{"settings":{"name":"app","subnet":[169870080,24],"gateway":169870334},"created":1799186801679,"nick":"h1"},"users":["docker:f81722e6d0b615831a2a1a948a78c0b4605e6fe9116980a753accefb8946b0c7"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e332e302f323420617070','lcQGzgEAAAABAbAxMC4zMi4zLjAvMjQgYXBwzwAAAaLn4+QRxEiDqHNldHRpbmdzg6RuYW1lo2FwcKZzdWJuZXSSzgogAwAYp2dhdGV3YXnOCiAD/qdjcmVhdGVkzwAAAaLn4+QPpG5pY2uiaDE=');
INSERT INTO "setting" VALUES('names:161c3422174764195911f3e5030ccd0501684c202c12b0785756d5612191ee64','attached
alias 161c34221747 10.32.3.7
alias 161c34221747 fd00:32::a20:307
db.weave.local. 10.32.3.7
db.weave.local. fd00:32::a20:307
by-endpoint
primary db.weave.local.');
INSERT INTO "setting" VALUES('networks:own:10.32.4.0/24 podman','{"claim":{"settings":{"name":"podman","subnet":[169870336,24],"isolated":false},"created":1799186804493,"nick":"h1"},"users":["podman"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e342e302f323420706f646d616e','lcQGzgEAAAABAbMxMC4zMi40LjAvMjQgcG9kbWFuzwAAAaLn4+8SxEiDqHNldHRpbmdzg6RuYW1lpnBvZG1hbqZzdWJuZXSSzgogBAAYqGlzb2xhdGVkwqdjcmVhdGVkzwAAAaLn4+8NpG5pY2uiaDE=');
INSERT INTO "setting" VALUES('names:published','attached
published.weave.local. 10.32.4.1
published.weave.local. fd00:32::a20:401
by-endpoint
primary published.weave.local.');
INSERT INTO "setting" VALUES('networks:own:10.45.156.0/22 net-ended','{"claim":{"settings":{"name":"net-ended","subnet":[170761216,22]},"created":1799186804828,"nick":"h1"},"users":["cni"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e34352e3135362e302f3232206e65742d656e646564','lcQGzgEAAAABAbgxMC40NS4xNTYuMC8yMiBuZXQtZW5kZWTPAAABoufj8GjEQYOoc2V0dGluZ3OCpG5hbWWpbmV0LWVuZGVkpnN1Ym5ldJLOCi2cABanY3JlYXRlZM8AAAGi5+PwXKRuaWNromgx');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e34352e3135362e302f3232','lcQGzgEAAAABAq4xMC40NS4xNTYuMC8yMs8AAAGi5+PwpsQzg6ZzdWJuZXSSzgotnAAWpm1lbWJlcqluZXQtZW5kZWSmcmFuZ2VzkZLOCi2cAM4KLZ//');
INSERT INTO "setting" VALUES('names:ended','attached
ended.weave.local. 10.45.156.37
ended.weave.local. fd00:32::a2d:9c25
primary ended.weave.local.');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e352e302f3234','lcQGzgEAAAABAqwxMC4zMi41LjAvMjTPAAABoufj8obEGIKmc3VibmV0ks4KIAUAGKd1bm5hbWVkww==');
INSERT INTO "setting" VALUES('gateways','br1=10.32.5.1/24 br2=10.60.1.3/24');
INSERT INTO "setting" VALUES('gateways6','br1=fd00:32::a20:501/120');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e362e302f3234','lcQGzgEAAAABAqwxMC4zMi42LjAvMjTPAAABoufj+irEGIKmc3VibmV0ks4KIAYAGKd1bm5hbWVkww==');
INSERT INTO "setting" VALUES('names:blue','attached
blue.weave.local. 10.32.6.2
blue.weave.local. fd00:32::a20:602
primary blue.weave.local.');
INSERT INTO "setting" VALUES('lasting:f2f6cf8b9f5ba1df4b18971c7076746604d134b8a7e90fd258d62f403a36666e:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"0a:ee:e9:f5:0c:55","addresses":["10.32.0.3/12","fd00:32::a20:3/108"],"mtu":1350,"hosts":{"own_names":["f2f6cf8b9f5b"],"extra":["mail:192.0.2.25"],"path":"/var/lib/docker/containers/f2f6cf8b9f5ba1df4b18971c7076746604d134b8a7e90fd258d62f403a36666e/hosts"},"aliases":["shop"],"default_route":true}');
INSERT INTO "setting" VALUES('names:f2f6cf8b9f5ba1df4b18971c7076746604d134b8a7e90fd258d62f403a36666e','attached
shop.weave.local. 10.32.0.3
shop.weave.local. fd00:32::a20:3
web.weave.local. 10.32.0.3
web.weave.local. fd00:32::a20:3
primary shop.weave.local.');
INSERT INTO "setting" VALUES('lasting:f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"36:ac:8f:d6:66:e3","addresses":["10.60.1.77/24"],"mtu":null,"hosts":null,"aliases":null,"default_route":true}');
INSERT INTO "setting" VALUES('lasting:f288445138d8cb8a95eddd0706d6e5c30dc839da3d3758f639d57c3fc2d8f362:eth1','{"origin":{"socket":"/var/run/docker.sock"},"mac":"42:03:50:f5:c2:1b","addresses":["10.62.0.1/24"],"mtu":null,"hosts":null,"aliases":null,"default_route":true}');
INSERT INTO "setting" VALUES('mac-history','{"ring":"536e52135ccb49bd88edd16cd71f46c39ee62784d2735f7b9b2f30a1a542fafc","history":{"unused":[[169869312,169869313],[169869316,169870087],[169870088,169870116],[169870117,169870334],[169870335,169870337],[169870338,169870593],[169870595,169870849],[169870851,170393600],[170761216,170761252],[170761254,170762240]],"derived":[]}}');
COMMIT;
