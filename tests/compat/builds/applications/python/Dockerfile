FROM base/python AS environment
RUN python3 -m venv --without-pip /venv
RUN --mount=source=packages,target=/packages --mount=type=tmpfs,target=/unpacked \
    dpkg -x /packages/python3-bottle_*.deb /unpacked && \
    cp /unpacked/usr/lib/python3/dist-packages/bottle.py /venv/lib/python3*/site-packages/
RUN /venv/bin/python -m compileall -q /venv

FROM base/python
ENV PATH=/venv/bin:$PATH
RUN useradd --create-home app
COPY --from=environment /venv /venv
WORKDIR /home/app
COPY --chown=app --chmod=400 app.py message ./
USER app
CMD ["python", "app.py"]
