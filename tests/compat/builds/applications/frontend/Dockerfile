FROM base/node AS bundle
ARG TITLE
WORKDIR /dist
COPY message /
RUN --network=none node <<'END'
const fs = require('fs');
fs.writeFileSync('index.html', `<title>${process.env.TITLE}: ${fs.readFileSync('/message')}</title>`);
END

FROM base/nginx
RUN rm /var/www/html/* && sed -i '/\[::\]/d' /etc/nginx/sites-available/default
COPY --from=bundle /dist/ /var/www/html/
CMD ["nginx", "-g", "daemon off;"]
