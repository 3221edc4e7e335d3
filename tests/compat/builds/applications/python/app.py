import bottle

bottle.route("/")(lambda: "python: " + open("message").read())
bottle.run(host="0.0.0.0", port=8080)
