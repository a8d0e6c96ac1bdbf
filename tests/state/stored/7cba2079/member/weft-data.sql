PRAGMA application_id = 1464157780;
PRAGMA user_version = 3;
BEGIN TRANSACTION;
CREATE TABLE attachment (container TEXT NOT NULL, ifname TEXT NOT NULL, ident TEXT NOT NULL, network TEXT NOT NULL, bridge TEXT NOT NULL, host_ifname TEXT NOT NULL, mac TEXT NOT NULL, mtu INTEGER NOT NULL, hairpin INTEGER NOT NULL, multicast_route INTEGER NOT NULL, addresses TEXT NOT NULL, routes TEXT NOT NULL, netns TEXT NOT NULL, netns_device INTEGER NOT NULL, netns_inode INTEGER NOT NULL, label TEXT NOT NULL, memo TEXT NOT NULL, made_at_s REAL NOT NULL, under_way TEXT, PRIMARY KEY (container, ifname)) STRICT, WITHOUT ROWID;
INSERT INTO "attachment" VALUES('db','eth0','db','shop','weave','vethwepl9f18f2b','9e:dd:53:c9:49:c5',1414,1,0,'10.32.131.37/22 fd00:32::a20:8325/118','0.0.0.0/0@10.32.131.36 ::/0@fd00:32::a20:8324','/proc/156/ns/net',7,4026532514,'','{"ipam_type":"","sandbox":"/proc/156/ns/net","gateway":"10.32.131.36","gateway6":"fd00:32::a20:8324","gateways":{},"dns":{"nameservers":["10.32.131.36","fd00:32::a20:8324"],"search":["lab.internal."]},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79918685032452750202e+09,NULL);
INSERT INTO "attachment" VALUES('job','eth0','job','batch','weave','vethwepl19dbb5a','c6:b8:1d:57:1b:3f',1414,1,0,'10.33.0.37/24 fd00:32::a21:25/120','0.0.0.0/0@10.33.0.36 ::/0@fd00:32::a21:24','/proc/167/ns/net',7,4026532580,'','{"ipam_type":"","sandbox":"/proc/167/ns/net","gateway":"10.33.0.36","gateway6":"fd00:32::a21:24","gateways":{},"dns":{"nameservers":["10.33.0.36","fd00:32::a21:24"],"search":["lab.internal."]},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79918685059547114367e+09,NULL);
INSERT INTO "attachment" VALUES('pihole','eth0','pihole','home','weave','vethwepla903d90','2e:b8:8b:12:f6:c1',1414,1,0,'172.20.0.2/24 fd00:32::ac14:2/120','0.0.0.0/0@172.20.0.1 ::/0@fd00:32::ac14:1','/proc/176/ns/net',7,4026532646,'pihole','{"ipam_type":"","sandbox":"/proc/176/ns/net","gateway":"172.20.0.1","gateway6":"fd00:32::ac14:1","gateways":{},"dns":{},"pod":{"K8S_POD_NAME":"pihole"},"names":["pihole"],"folder":"","ports":[],"ports6":[],"routed_here":true,"unique":true}',1.79918685111358880998e+09,NULL);
CREATE TABLE ipam_owned (address INTEGER PRIMARY KEY, prefix_len INTEGER NOT NULL, ident TEXT NOT NULL, is_container INTEGER NOT NULL, position INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_owned" VALUES(169902884,22,'weave:network',0,0);
INSERT INTO "ipam_owned" VALUES(169902885,22,'db',0,1);
INSERT INTO "ipam_owned" VALUES(169934884,24,'weave:network',0,2);
INSERT INTO "ipam_owned" VALUES(169934885,24,'job',0,3);
INSERT INTO "ipam_owned" VALUES(170914818,24,'pihole',0,5);
INSERT INTO "ipam_owned" VALUES(170914852,24,'weave:network',0,4);
CREATE TABLE ipam_ring (token INTEGER PRIMARY KEY, peer INTEGER NOT NULL, version INTEGER NOT NULL, free INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_ring" VALUES(169869312,226503690289153,5,33533);
INSERT INTO "ipam_ring" VALUES(169902848,226507985256450,2,254);
INSERT INTO "ipam_ring" VALUES(169903104,226503690289153,2,31744);
INSERT INTO "ipam_ring" VALUES(169934848,226507985256450,2,126);
INSERT INTO "ipam_ring" VALUES(169934976,226507985256450,0,128);
INSERT INTO "ipam_ring" VALUES(169935104,226503690289153,2,979712);
INSERT INTO "ipam_ring" VALUES(170914816,226507985256450,2,126);
INSERT INTO "ipam_ring" VALUES(170914944,226507985256450,0,128);
INSERT INTO "ipam_ring" VALUES(170915072,226503690289153,0,2816);
CREATE TABLE ipam_seed (position INTEGER PRIMARY KEY, peer INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_seed" VALUES(0,226503690289153);
CREATE TABLE peer (position INTEGER PRIMARY KEY, text TEXT NOT NULL UNIQUE) STRICT;
INSERT INTO "peer" VALUES(0,'10.99.0.1');
CREATE TABLE setting (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;
INSERT INTO "setting" VALUES('name','ce:02:00:00:00:02');
INSERT INTO "setting" VALUES('inviter','10.99.0.1');
INSERT INTO "setting" VALUES('configured_names','ce:01:00:00:00:01 10.99.0.1:6783');
INSERT INTO "setting" VALUES('bridge','weave');
INSERT INTO "setting" VALUES('installation','/usr/lib/weftnet');
INSERT INTO "setting" VALUES('docker-networks:unlisted','1');
INSERT INTO "setting" VALUES('ipam_name','ce:02:00:00:00:02');
INSERT INTO "setting" VALUES('ipam_range','10.32.0.0/12');
INSERT INTO "setting" VALUES('boot','00000000-0000-4000-8000-000000000000');
INSERT INTO "setting" VALUES('cni-inherited-networks','');
INSERT INTO "setting" VALUES('container_mtu','1414');
INSERT INTO "setting" VALUES('neighbours','ce:01:00:00:00:01 10.99.0.1:6783');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e3132382e302f32322073686f70','lcQGzgEAAAABAbMxMC4zMi4xMjguMC8yMiBzaG9wzwAAAaLn5J++xDyDqHNldHRpbmdzgqRuYW1lpHNob3Cmc3VibmV0ks4KIIAAFqdjcmVhdGVkzwAAAaLn5J+7pG5pY2uiaDE=');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e3132382e302f3232','lcQGzgEAAAABAq4xMC4zMi4xMjguMC8yMs8AAAGi5+ShicQug6ZzdWJuZXSSzgoggAAWpm1lbWJlcqRzaG9wpnJhbmdlc5GSzgoggADOCiCC/w==');
INSERT INTO "setting" VALUES('networks:own:10.32.128.0/22 shop','{"claim":{"settings":{"name":"shop","subnet":[169902080,22]},"created":1799186849723,"nick":"h2"},"users":["cni"]}');
INSERT INTO "setting" VALUES('networks:record:ce02000000020131302e33322e3132382e302f32322073686f70','lcQGzgIAAAACAbMxMC4zMi4xMjguMC8yMiBzaG9wzwAAAaLn5KF8xDyDqHNldHRpbmdzgqRuYW1lpHNob3Cmc3VibmV0ks4KIIAAFqdjcmVhdGVkzwAAAaLn5J+7pG5pY2uiaDI=');
INSERT INTO "setting" VALUES('networks:record:ce02000000020231302e33322e3132382e302f3232','lcQGzgIAAAACAq4xMC4zMi4xMjguMC8yMs8AAAGi5+ShnsQug6ZzdWJuZXSSzgoggAAWpm1lbWJlcqRzaG9wpnJhbmdlc5GSzgoggwDOCiCD/w==');
INSERT INTO "setting" VALUES('names:db','attached
db.lab.internal. 10.32.131.37
db.lab.internal. fd00:32::a20:8325
primary db.lab.internal.');
INSERT INTO "setting" VALUES('networks:own:10.33.0.0/24 batch','{"claim":{"settings":{"name":"batch","subnet":[169934848,24]},"created":1799186850413,"nick":"h2"},"users":["cni"]}');
INSERT INTO "setting" VALUES('networks:record:ce02000000020131302e33332e302e302f3234206261746368','lcQGzgIAAAACAbIxMC4zMy4wLjAvMjQgYmF0Y2jPAAABoufkonHEPYOoc2V0dGluZ3OCpG5hbWWlYmF0Y2imc3VibmV0ks4KIQAAGKdjcmVhdGVkzwAAAaLn5KJtpG5pY2uiaDI=');
INSERT INTO "setting" VALUES('networks:record:ce02000000020231302e33332e302e302f3234','lcQGzgIAAAACAqwxMC4zMy4wLjAvMjTPAAABoufkop/EL4Omc3VibmV0ks4KIQAAGKZtZW1iZXKlYmF0Y2imcmFuZ2VzkZLOCiEAAM4KIQD/');
INSERT INTO "setting" VALUES('names:job','attached
job.lab.internal. 10.33.0.37
job.lab.internal. fd00:32::a21:25
primary job.lab.internal.');
INSERT INTO "setting" VALUES('networks:own:172.20.0.0/24 home','{"claim":{"settings":{"name":"home","subnet":[2886991872,24],"gateway":2886991873,"slot":170914816,"window":[2886991872,24]},"created":1799186850714,"nick":"h2"},"users":["podman"]}');
INSERT INTO "setting" VALUES('networks:record:ce0200000002013137322e32302e302e302f323420686f6d65','lcQGzgIAAAACAbIxNzIuMjAuMC4wLzI0IGhvbWXPAAABoufko5/EYYOoc2V0dGluZ3OFpG5hbWWkaG9tZaZzdWJuZXSSzqwUAAAYp2dhdGV3YXnOrBQAAaRzbG90zgov9ACmd2luZG93ks6sFAAAGKdjcmVhdGVkzwAAAaLn5KOapG5pY2uiaDI=');
INSERT INTO "setting" VALUES('networks:record:ce0200000002023137322e32302e302e302f3234','lcQGzgIAAAACAq0xNzIuMjAuMC4wLzI0zwAAAaLn5KPOxC6DpnN1Ym5ldJLOrBQAABimbWVtYmVypGhvbWWmcmFuZ2VzkZLOrBQAAM6sFAD/');
INSERT INTO "setting" VALUES('ipam_fixed','[170914818]');
INSERT INTO "setting" VALUES('names:pihole','attached
pihole.lab.internal. 172.20.0.2
pihole.lab.internal. fd00:32::ac14:2
by-endpoint
primary pihole.lab.internal.');
INSERT INTO "setting" VALUES('mac-history','{"ring":"2a60f5303ceeef3c048fc546e5743f173e6630ddf9219bcfd5d929cd1375f78e","history":{"unused":[[169902848,169902884],[169902886,169903104],[169934848,169934884],[169934886,169935104],[170914816,170914818],[170914819,170914852],[170914853,170915072]],"derived":[]}}');
COMMIT;
